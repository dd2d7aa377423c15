"""Processes that start by a fork, which saves the half second that Python needs to import the product."""

from __future__ import annotations

import ctypes
import fcntl
import importlib
import inspect
import os
import pickle
import socket
import struct
import subprocess
import sys
import traceback
from collections.abc import Callable
from functools import partial
from pathlib import Path
from threading import Lock
from typing import Any, TypeVar

from lucos.common import syscalls

T = TypeVar("T")

MS_BIND = 0x1000
_CLONE_NEWNS, _CLONE_NEWPID, _CLONE_NEWNET = 0x20000, 0x20000000, 0x40000000
_PR_SET_CHILD_SUBREAPER, _SIOCSIFFLAGS, _IFF_UP = 36, 0x8914, 1
_libc = ctypes.CDLL(None, use_errno=True)


def _check(result: int) -> None:
    if result:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def mount(source: str | Path, folder: Path, options: str = "", flags: int = 0) -> None:
    """`source` is a type of file system, or a folder for `MS_BIND`."""
    folder.mkdir(exist_ok=True)
    name = os.fsencode(source)
    _check(_libc.mount(name, bytes(folder), name, ctypes.c_ulong(flags), options.encode()))


def private_mounts() -> None:
    _check(_libc.unshare(_CLONE_NEWNS))


def fork(work: Callable[[], object]) -> int:
    """Start a process, and return its pid. The caller must have only one thread."""
    if pid := os.fork():
        return pid
    status = 1
    try:
        work()
        status = 0
    except SystemExit as end:
        status = int(end.code or 0)
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        os._exit(status)


def in_process(work: Callable[[], T]) -> T:
    """Return what `work` returns in a process of its own, or raise its exception."""

    def answer() -> None:
        try:
            outcome = work(), None
        except Exception as error:
            error.add_note("".join(traceback.format_tb(error.__traceback__)))
            outcome = None, error
        pickle.dump(outcome, file)

    with open(syscalls.memfd_create("outcome"), "w+b", buffering=0) as file:
        os.waitpid(fork(answer), 0)
        file.seek(0)
        result, error = pickle.load(file)
    if error:
        raise error
    return result


def in_namespaces(work: Callable[[], T]) -> T:
    """As `in_process`, on a private loopback interface. All mounts and processes of `work` end with it."""

    def outside() -> T:
        _check(_libc.unshare(_CLONE_NEWNS | _CLONE_NEWPID | _CLONE_NEWNET))
        return in_process(inside)

    def inside() -> T:
        mount("proc", Path("/proc"))
        with socket.socket() as any_socket:
            fcntl.ioctl(any_socket, _SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", _IFF_UP))
        return work()

    return in_process(outside)


def fork_programs() -> list[subprocess.Popen[bytes]]:
    """Make `Popen` fork each `python -m MODULE ...` from this process as it is now, before it has threads.

    Returns a list that receives the processes.
    """
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    execute, lock, started = subprocess.Popen._execute_child, Lock(), []

    def run(words: list[str], files: dict[int, int]) -> None:
        for number, fd in files.items():
            os.dup2(fd, number)
        sys.stdin = open(0)  # noqa: SIM115
        importlib.import_module(words[0]).main(*words[1:])

    def serve() -> None:
        while True:
            message, fds, *_ = socket.recv_fds(theirs, 1 << 16, 2)
            words, numbers = pickle.loads(message)
            # Two forks: the program becomes an orphan, and so a child of the process that waits for it.
            pid = in_process(partial(fork, partial(run, words, dict(zip(numbers, fds, strict=True)))))
            for fd in fds:
                os.close(fd)
            theirs.send(b"%d" % pid)

    def start(process: Any, command: list[str], *more: object) -> None:
        assert command[:2] == [sys.executable, "-m"], command
        given = inspect.signature(execute).bind(process, command, *more).arguments
        pipes = [given[end] for end in ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")]
        files = {number: fd for number, fd in enumerate((given["p2cread"], given["c2pwrite"])) if fd >= 0}
        with lock:
            socket.send_fds(ours, [pickle.dumps((command[2:], [*files]))], [*files.values()])
            process.pid, process._child_created = int(ours.recv(32)), True
        process._close_pipe_fds(*pipes)
        started.append(process)

    _check(_libc.prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0))
    fork(serve)
    subprocess.Popen._execute_child = start
    return started
