"""A pytest plugin that records outcomes, and tells SQLAlchemy's tests that the cluster has no second schema."""

import os
import re

import pytest
from outcomes import record


@pytest.hookimpl(tryfirst=True)
def pytest_sessionstart():
    if "D3B_LINK_ALL" not in os.environ:
        return
    # The suite attaches a database to every connection, so no test could connect. Tests that need it are now skipped
    # or fail, and either counts as a failure.
    from sqlalchemy.dialects.sqlite import provision
    from sqlalchemy.testing import exclusions
    from test.requirements import DefaultRequirements

    provision.post_configure_engine.for_db("sqlite")(lambda url, engine, follower_ident: None)
    DefaultRequirements.schemas = property(lambda self: exclusions.closed("ATTACH is not supported"))


def pytest_runtest_logreport(report):
    if report.when == "call" or not report.passed:
        # Class names end with the version of SQLite.
        record(re.sub(r"_sqlite\+pysqlite[_\d]*", "", report.nodeid), report.outcome, report.longreprtext)
