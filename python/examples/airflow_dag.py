"""A DAG of Airflow 3 whose tasks call `Parallel`. Workers of the cluster need no Airflow."""

from airflow.sdk import DAG, task
from airflow_tasks import process_files, transform_items, update_records

with DAG("allhands") as dag:
    task(transform_items)() >> task(process_files)() >> task(update_records)()

if __name__ == "__main__":
    dag.test()
