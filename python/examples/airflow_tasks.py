"""The three tasks of `airflow_dag.py`. Each calls joblib's `Parallel`.

Celery and Airflow 2 run tasks in daemonic processes. There joblib alone makes one call after the
other. `airflow_tasks.py` runs them in such a process.

For workers that do not see the working directory, name the files that calls read:

    ALLHANDS_FILES=inbox python airflow_tasks.py

Without that, the calls find no file, and a warning names one. Machines cannot share an SQLite
database, so the calls return their rows. They could write to a database server themselves.
"""

import multiprocessing
import os
import shutil
import sqlite3
import time
from contextlib import closing
from pathlib import Path

from joblib import Parallel, delayed

import allhands


def transform(item):
    time.sleep(0.2)
    return item * item, os.getpid()


def transform_items():
    with allhands.joblib():
        results = Parallel(n_jobs=4)(delayed(transform)(item) for item in range(100))
    squares, processes = zip(*results, strict=True)
    print(f"the squares add up to {sum(squares)}, {processes.count(os.getpid())} were made here")


def upper_case(path):
    try:
        return path.read_text().upper()
    except FileNotFoundError:
        return f"{path.name} is missing"


def process_files():
    # In the working directory, under a name that `ALLHANDS_FILES` can know.
    inbox = Path("inbox")
    inbox.mkdir()
    try:
        paths = [inbox / name for name in "abcde"]
        for path in paths[:4]:
            path.write_text(f"file {path.name}")
        with allhands.joblib():
            print(Parallel(n_jobs=4)(delayed(upper_case)(path) for path in paths))
    finally:
        shutil.rmtree(inbox)


def process(record):
    return {"id": record, "done": 1}


def update_records():
    with closing(sqlite3.connect(":memory:")) as connection, connection:
        connection.execute("CREATE TABLE records (id INTEGER PRIMARY KEY, done INTEGER)")
        connection.executemany("INSERT INTO records VALUES (?, 0)", zip(range(10)))
        with allhands.joblib():
            rows = Parallel(n_jobs=4)(delayed(process)(record) for record in range(10))
        connection.executemany("UPDATE records SET done = :done WHERE id = :id", rows)
        print(*connection.execute("SELECT sum(done) FROM records").fetchone(), "records are done")


if __name__ == "__main__":
    for task in (transform_items, process_files, update_records):
        daemon = multiprocessing.Process(target=task, daemon=True)
        daemon.start()
        daemon.join()
        if daemon.exitcode:
            raise SystemExit(f"{task.__name__} has failed")
