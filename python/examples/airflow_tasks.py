"""The three tasks of `airflow_dag.py`. Each calls joblib's `Parallel`.

Celery and Airflow 2 run tasks in daemonic processes. There joblib alone makes one call after the
other. `airflow_tasks.py` runs them in such a process. The files have to be where workers see them.
"""

import multiprocessing
import os
import sqlite3
import tempfile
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
    with tempfile.TemporaryDirectory() as folder:
        paths = [Path(folder, name) for name in "abcde"]
        for path in paths[:4]:
            path.write_text(f"file {path.name}")
        with allhands.joblib():
            print(Parallel(n_jobs=4)(delayed(upper_case)(path) for path in paths))


def update(database, record):
    with closing(sqlite3.connect(database, timeout=60)) as connection, connection:
        connection.execute("UPDATE records SET done = 1 WHERE id = ?", (record,))


def update_records():
    with tempfile.NamedTemporaryFile() as file, closing(sqlite3.connect(file.name)) as connection:
        with connection:
            connection.execute("CREATE TABLE records (id INTEGER PRIMARY KEY, done INTEGER)")
            connection.executemany("INSERT INTO records VALUES (?, 0)", zip(range(10)))
        with allhands.joblib():
            Parallel(n_jobs=4)(delayed(update)(file.name, record) for record in range(10))
        print(*connection.execute("SELECT sum(done) FROM records").fetchone(), "records are done")


if __name__ == "__main__":
    for task in (transform_items, process_files, update_records):
        process = multiprocessing.Process(target=task, daemon=True)
        process.start()
        process.join()
