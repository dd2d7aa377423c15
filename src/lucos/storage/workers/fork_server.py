"""Starts workers by forking a process that has imported the code and has no threads.

Workers so share most of their memory, and run the service's release even after an upgrade has replaced its
files. The kernel kills the fork server with the service, and the workers with the fork server.
"""

from __future__ import annotations

import ctypes
import gc
import logging
import os
import select
import signal
import socket
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

from lucos.common import syscalls
from lucos.disks.nbd.core.library import unavailable
from lucos.storage.workers.worker import run_worker

_PR_SET_PDEATHSIG = 1

log = logging.getLogger(__name__)


class ForkServer:
    """Create it before the first thread. A process with threads starts a new interpreter, at first use."""

    def __init__(self) -> None:
        self._sock, self._theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._thread = ThreadPoolExecutor(1, "forks")  # a child's death signal is tied to a thread
        self._pid = 0
        if threading.active_count() == 1:
            with self._theirs:
                self._pid = _fork(partial(_serve, self._theirs), self._sock)

    def start(self, link: socket.socket) -> tuple[int, int]:
        """Start a worker. Returns its pid and a pidfd. Raises `ConnectionError` if the server is gone."""
        return self._thread.submit(self._start, link).result()

    def load(self) -> None:
        """Wait until the new interpreter, if one is needed, can start workers."""
        self._thread.submit(self._load).result()

    def close(self) -> None:
        self._sock.close()
        self._theirs.close()
        if self._pid:
            os.kill(self._pid, signal.SIGKILL)
            os.waitpid(self._pid, 0)
        self._thread.shutdown()

    def _load(self) -> None:
        if not self._pid:
            with self._theirs:
                stdin = os.POSIX_SPAWN_DUP2, self._theirs.fileno(), 0
                command = [sys.executable, "-m", __name__, str(os.getpid())]
                self._pid = os.posix_spawn(sys.executable, command, os.environ, file_actions=[stdin])
            self._sock.recv(16)

    def _start(self, link: socket.socket) -> tuple[int, int]:
        self._load()
        socket.send_fds(self._sock, [b"start"], [link.fileno()])
        answer, fds, *_ = socket.recv_fds(self._sock, 1024, 1)
        if not answer:
            raise ConnectionResetError("the fork server has ended")
        if not fds:
            raise OSError(answer.decode())
        return int(answer), fds[0]


def _fork(work: Callable[[], None], unused: socket.socket) -> int:
    parent = os.getpid()
    gc.freeze()  # a collection would copy the shared pages
    if pid := os.fork():
        return pid
    try:
        _die_with(parent)
        unused.close()
        work()
    except BaseException:
        log.exception("a process of the disk service has failed")
        os._exit(1)
    os._exit(0)


def _die_with(parent: int) -> None:
    if ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL)) or os.getppid() != parent:
        os._exit(1)


def _serve(sock: socket.socket) -> None:
    children: dict[int, int] = {}  # pids by pidfd

    def run(link: int) -> None:
        for pidfd in children:
            os.close(pidfd)
        run_worker(socket.socket(fileno=link))

    for number in (signal.SIGTERM, signal.SIGINT):  # workers must close their disks first
        signal.signal(number, signal.SIG_IGN)
    os.dup2(2, 1)  # `replace_service` reads the service's output to its end
    unavailable()
    (poll := select.poll()).register(sock, select.POLLIN)
    with suppress(ConnectionError):
        while True:
            if (ready := poll.poll()[0][0]) in children:
                pid, status = os.waitpid(children.pop(ready), 0)
                if os.WIFSIGNALED(status):
                    log.error("the worker %d has died: %s", pid, signal.strsignal(os.WTERMSIG(status)))
                poll.unregister(ready)
                os.close(ready)
                continue
            if not (links := socket.recv_fds(sock, 16, 1)[1]):
                return
            try:
                pid = _fork(partial(run, links[0]), sock)
                children[pidfd := syscalls.pidfd_open(pid)] = pid
            except OSError as error:
                sock.send(str(error).encode())
            else:
                poll.register(pidfd, select.POLLIN)
                socket.send_fds(sock, [b"%d" % pid], [pidfd])
            os.close(links[0])


if __name__ == "__main__":
    _die_with(int(sys.argv[1]))
    os.write(0, b"loaded")
    _serve(socket.socket(fileno=os.dup(0)))
