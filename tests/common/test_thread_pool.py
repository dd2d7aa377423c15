"""The thread pool of the services gives its threads back, and loses no work over that."""

import subprocess
import sys
from threading import Barrier, Event, current_thread

import pytest

from lucos.common import thread_pool
from lucos.common.thread_pool import ThreadPool
from lucos.lab.processes import PATIENCE_S, wait_until


def test_the_threads_of_a_burst_end_although_light_work_continues(monkeypatch):
    monkeypatch.setattr(thread_pool, "IDLE_S", 0.2)
    together = Barrier(8, timeout=PATIENCE_S)

    def meet(_):
        together.wait()
        return current_thread()

    def has_shrunk():
        pool.submit(int).result()
        return sum(thread.is_alive() for thread in threads) <= 1

    with ThreadPool(8) as pool:
        for _ in range(2):
            threads = {*pool.map(meet, range(16))}
            wait_until(has_shrunk, PATIENCE_S, "the end of idle threads", poll_s=0.005)


def test_one_thread_keeps_the_order_while_it_comes_and_goes(monkeypatch):
    monkeypatch.setattr(thread_pool, "IDLE_S", 0.0)
    done = []
    with ThreadPool(1) as pool:
        for number in range(300):
            future = pool.submit(done.append, number)
            if number % 3 == 0:
                future.result(PATIENCE_S)
        assert isinstance(pool.submit(int, "x").exception(), ValueError)
    assert done == [*range(300)]


def test_a_shutdown_cancels_only_waiting_work():
    pool, release = ThreadPool(1), Event()
    running, waiting = pool.submit(release.wait, PATIENCE_S), pool.submit(int)
    wait_until(running.running, PATIENCE_S, "the first job")
    pool.shutdown(wait=False, cancel_futures=True)
    release.set()
    assert (running.result(), waiting.cancelled()) == (True, True)
    with pytest.raises(RuntimeError):
        pool.submit(int)


def test_a_process_finishes_the_work_before_it_exits():
    program = (
        "import time; from lucos.common.thread_pool import ThreadPool; "
        "ThreadPool(1).submit(lambda: time.sleep(0.1) or print('done'))"
    )
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "done\n"
