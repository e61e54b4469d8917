"""One round of Celery for the benchmark `tasks`. Prints the seconds until all results are stored.

    celery_results.py COUNT WORKERS POOL CONCURRENCY

AMQP_URL is the broker, and POSTGRES_URL the database of the results.
"""

import multiprocessing
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from multiprocessing.synchronize import Semaphore

import psycopg2
from celery import Celery
from celery.signals import worker_ready

WARM_UP = 100
TEXT = "x" * 200
POLL_SECONDS = 0.02
MAX_STALL_SECONDS = 60
# Each thread waits for the confirm of its task before it submits the next.
SUBMITTERS = 8

DATABASE = os.environ["POSTGRES_URL"]
app = Celery(
    broker=os.environ["AMQP_URL"],
    backend="db+postgresql+psycopg2://" + DATABASE.partition("://")[2],
)
app.conf.update(
    # As durable as Postrider with its defaults.
    broker_transport_options={"confirm_publish": True},
    task_acks_late=True,
    task_default_queue_type="quorum",
    task_default_exchange_type="topic",
    # These make Celery faster than its defaults.
    database_engine_options={"pool_pre_ping": False},
    result_backend_thread_safe=True,
    worker_enable_remote_control=False,
    worker_prefetch_multiplier=64,
)
# Otherwise, all pools but prefork open a connection for each result.
app.backend.session_manager.forked = True


def expected(number: int, text: str) -> int:
    return number + len(text)


measure = app.task(name="measure")(expected)


def work(pool: str, concurrency: str, started: Semaphore) -> None:
    worker_ready.connect(lambda **_: started.release(), weak=False)
    options = [f"--pool={pool}", f"--concurrency={concurrency}", "--loglevel=ERROR"]
    without = ["--without-mingle", "--without-gossip", "--without-heartbeat"]
    app.worker_main(["--quiet", "worker", *options, *without])


def submit(numbers: range) -> dict[str, int]:
    """Returns the number of each task by its ID."""
    with app.producer_or_acquire() as producer:
        return {measure.apply_async((n, TEXT), producer=producer).id: n for n in numbers}


def run(count: int) -> float:
    with closing(psycopg2.connect(DATABASE)) as database, ThreadPoolExecutor(SUBMITTERS) as threads:
        database.autocommit = True
        cursor = database.cursor()
        cursor.execute("truncate celery_taskmeta")
        start = progressed = time.monotonic()
        shares = [range(first, count, SUBMITTERS) for first in range(SUBMITTERS)]
        numbers = {task: n for share in threads.map(submit, shares) for task, n in share.items()}
        stored = 0
        while stored < count:
            time.sleep(POLL_SECONDS)
            cursor.execute("select count(*) from celery_taskmeta")
            if (now_stored := cursor.fetchone()[0]) > stored:
                stored, progressed = now_stored, time.monotonic()
            if time.monotonic() - progressed > MAX_STALL_SECONDS:
                sys.exit(f"only {stored} of {count} results were stored")
        seconds = time.monotonic() - start
    for task, number in numbers.items():
        meta = app.backend.get_task_meta(task, cache=False)
        if (meta["status"], meta["result"]) != ("SUCCESS", expected(number, TEXT)):
            sys.exit(f"task {number} has a wrong result: {meta}")
    return seconds


def main() -> None:
    count, workers, pool, concurrency = sys.argv[1:]
    # Creates the tables, for which the workers would race.
    app.backend.cleanup()
    spawn = multiprocessing.get_context("spawn")
    started = spawn.Semaphore(0)
    arguments = (pool, concurrency, started)
    processes = [spawn.Process(target=work, args=arguments) for _ in range(int(workers))]
    try:
        for process in processes:
            process.start()
        for _ in processes:
            if not started.acquire(timeout=MAX_STALL_SECONDS):
                sys.exit("a worker has not started")
        run(WARM_UP)
        print(run(int(count)))
    finally:
        for process in processes:
            process.terminate()
        for process in processes:
            process.join()


if __name__ == "__main__":
    main()
