"""One of several workers that share a database. It lists the jobs that it wants and has done, and exits on any error."""

import itertools
import sys
import uuid
from pathlib import Path

TIMEOUT_SECONDS = 120


def record(event, job):
    with open("jobs", "a") as jobs:
        print(event, job, file=jobs)


def rounds():
    return itertools.takewhile(lambda _: not Path("../stop").exists(), itertools.count())


def run_huey():
    from huey import SqliteHuey

    queue = SqliteHuey(filename="cache.db", timeout=TIMEOUT_SECONDS)
    enqueue = queue.task()(record)
    for _ in rounds():
        job = uuid.uuid4().hex
        record("wanted", job)
        enqueue("done", job)
        queue.execute(queue.dequeue())


def run_diskcache():
    from diskcache import Cache

    # The last worker polls for the lock, as every constructor does, while the others keep its queue filled.
    polls = sys.argv[2] == "2"
    cache = Cache(".", timeout=0 if polls else TIMEOUT_SECONDS)
    for _ in rounds():
        # Only the write lock keeps another worker from doing the same job.
        with cache.transact(retry=polls):
            job = cache.get("next", 0)
            record("done", job)
            cache["next"] = job + 1
        record("wanted", job)


def run_django():
    import django
    from django.conf import settings
    from django.db import connection, models

    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": "cache.db", "OPTIONS": {"timeout": TIMEOUT_SECONDS}}
    settings.configure(DATABASES={"default": database})
    django.setup()

    class Job(models.Model):
        number = models.IntegerField(unique=True)

        class Meta:
            app_label = "app"

    connection.cursor().execute("CREATE TABLE IF NOT EXISTS app_job(id INTEGER PRIMARY KEY, number INTEGER UNIQUE)")
    for job in rounds():
        record("wanted", job)
        _, is_created = Job.objects.get_or_create(number=job)
        if is_created:
            record("done", job)


{"huey": run_huey, "diskcache": run_diskcache, "django": run_django}[sys.argv[1]]()
