"""Django's own test settings, with files instead of in-memory databases and a runner that records outcomes."""

import os

from django.test.runner import DiscoverRunner
from outcomes import Result
from test_sqlite import *  # noqa: F403

for alias, database in DATABASES.items():  # noqa: F405
    database["TEST"] = {"NAME": os.path.abspath(f"{alias}.sqlite3")}

TEST_RUNNER = "suite_settings.Runner"


class Runner(DiscoverRunner):
    def get_resultclass(self):
        return Result
