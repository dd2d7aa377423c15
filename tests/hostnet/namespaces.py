"""Test machines as network namespaces, linked to the namespace in which the test runs."""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from ctypes import CDLL
from pathlib import Path

from lucos.lab.processes import PATIENCE_S, wait_until

_TESTS = Path(__file__).parents[1]
# Netlink protocols, each with the group that tells of changes.
_TABLES, ADDRESSES = (12, 1 << 6), (socket.NETLINK_ROUTE, 0x10)


def run_apart(program: str, *more: str) -> None:
    """Run a test's file as a program in a network namespace of its own; what it says is the failure.

    All its processes end with it. `more` are options of `unshare`.
    """
    run = subprocess.run(
        ["unshare", "--net", "--pid", "--kill-child", "--mount-proc", *more, sys.executable, program],
        env={**os.environ, "PYTHONPATH": os.pathsep.join(map(str, (_TESTS.parent / "src", _TESTS)))},
        capture_output=True,
        text=True,
        check=False,
        timeout=600,
    )
    assert run.returncode == 0, run.stderr


def ip(commands: str, pid: int = 0) -> None:
    subprocess.run([*_inside(pid), "ip", "-batch", "-"], input=commands, text=True, check=True)


def machine(stack: ExitStack, port: str, address: str, route: str = "") -> int:
    """Start a machine: a namespace whose eth0 is linked to the local `port`. Returns its process."""
    process = stack.enter_context(subprocess.Popen(["unshare", "--net", "sleep", "infinity"]))
    stack.callback(process.kill)
    here = os.readlink("/proc/self/ns/net")
    wait_until(lambda: os.readlink(f"/proc/{process.pid}/ns/net") != here, 5.0, "a namespace", poll_s=0.01)
    ip(f"link add {port} type veth peer name eth0 netns {process.pid}\nlink set {port} up\n")
    ip(f"link set lo up\nlink set eth0 up\naddress add {address} dev eth0\n{route}\n", process.pid)
    return process.pid


def reaches(pid: int, address: str) -> bool:
    command = [*_inside(pid), "busybox", "ping", "-c1", "-W1", "-q", address]
    return subprocess.run(command, stdout=subprocess.DEVNULL, check=False).returncode == 0


def python(pid: int, program: str, *arguments: str) -> subprocess.Popen[str]:
    """A program on a machine; talk to it by its standard input and output, and end it."""
    command = [*_inside(pid), sys.executable, "-c", program, *arguments]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


@contextmanager
def within(pid: int) -> Iterator[None]:
    """Enter another machine's network namespace."""
    with open("/proc/self/ns/net") as here, open(f"/proc/{pid}/ns/net") as there:
        assert CDLL(None).setns(there.fileno(), 0) == 0
        try:
            yield
        finally:
            CDLL(None).setns(here.fileno(), 0)


async def until_changed(news: tuple[int, int], holds: Callable[[], Awaitable[bool]]) -> None:
    """Wait until `holds` is true. Recheck at each netlink notification of the kind `news`."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, news[0]) as kernel:
        kernel.bind((0, news[1]))
        kernel.setblocking(False)
        async with asyncio.timeout(PATIENCE_S):
            while not await holds():
                with suppress(OSError):  # the netlink buffer overflowed
                    await asyncio.get_running_loop().sock_recv(kernel, 1)
                    while kernel.recv(1):
                        pass


def has_table(name: str) -> bool:
    return f"table inet {name}\n" in subprocess.check_output(["nft", "list", "tables"], text=True)


async def until_table(name: str) -> None:
    await until_changed(_TABLES, lambda: asyncio.to_thread(has_table, name))


def _inside(pid: int) -> list[str]:
    return ["nsenter", f"--net=/proc/{pid}/ns/net"] if pid else []
