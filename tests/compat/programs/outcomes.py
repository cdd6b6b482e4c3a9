"""Reports test outcomes to suite.py, from inside the process that runs the tests."""

import json
import os
import unittest


def record(test, outcome, detail=""):
    with open(os.environ["OUTCOMES"], "a") as file:
        print(json.dumps([test, outcome, detail[-2000:]]), file=file)


class Result(unittest.TextTestResult):
    """Records the outcomes of a unittest run."""

    def addSuccess(self, test):
        super().addSuccess(test)
        record(test.id(), "passed")

    def addSkip(self, test, reason):
        super().addSkip(test, reason)
        record(test.id(), "skipped", reason)

    def addExpectedFailure(self, test, error):
        super().addExpectedFailure(test, error)
        record(test.id(), "skipped", "the suite expects it to fail")

    def addError(self, test, error):
        super().addError(test, error)
        record(test.id(), "failed", self.errors[-1][1])

    def addFailure(self, test, error):
        super().addFailure(test, error)
        record(test.id(), "failed", self.failures[-1][1])

    def addSubTest(self, test, subtest, error):
        super().addSubTest(test, subtest, error)
        if error:
            record(test.id(), "failed", self._exc_info_to_string(error, test))
