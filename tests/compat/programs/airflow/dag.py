from datetime import UTC, datetime

from airflow.sdk import Variable, dag, task


@task
def cook(jars):
    return f"{jars} jars of {Variable.get('fruit')}"


@task
def label(batches):
    return ", ".join(batches)


@dag(schedule="@once", start_date=datetime(2020, 1, 1, tzinfo=UTC), catchup=True)
def jam():
    label(cook.expand(jars=[1, 2]))


jam()
