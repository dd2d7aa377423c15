"""Hosts whose links have equal rates: network namespaces on a bridge, capped by tbf both ways. Needs root."""

from __future__ import annotations

import ctypes
import multiprocessing
import os
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Self

CLONE_NEWNET = 0x40000000
PREFIX = "luc-bench"
BURST_BYTES = 128 * 1024
QUEUE_MS = 400

# Children share what is imported by now, so that dozens of them start at once and fit in memory.
_FORK = multiprocessing.get_context("fork")


class Host:
    """A process in a network namespace of its own; runs one function at a time."""

    def __init__(self, number: int) -> None:
        self.address = address(number)
        self._here, there = _FORK.Pipe()
        self._process = _FORK.Process(target=_work, args=(f"{PREFIX}{number}", there), daemon=True)
        self._process.start()

    def begin(self, function: Callable[..., object], *args: object) -> Self:
        self._here.send((function, args))
        return self

    def end(self) -> Any:
        """What the function returned; raises what it raised."""
        result, error = self._here.recv()
        if error is not None:
            raise error
        return result

    def run(self, function: Callable[..., object], *args: object) -> Any:
        return self.begin(function, *args).end()

    def sent_bytes(self) -> int:
        """All that has left this host, with headers and repetitions."""
        sent: int = self.run(_sent_bytes)
        return sent

    def kill(self) -> None:
        self._process.kill()
        self._process.join()


@contextmanager
def hosts(count: int, rate_mib_s: int) -> Iterator[list[Host]]:
    """`count` hosts, each of which sends and receives `rate_mib_s` at most."""
    cap = f"tbf rate {rate_mib_s * 8 * 1024**2}bit burst {BURST_BYTES} latency {QUEUE_MS}ms"
    links, caps = ["link add name bridge type bridge", "link set bridge up"], []
    started: list[Host] = []
    try:
        _run("ip", "netns", "add", PREFIX)
        for number in range(count):
            name = f"{PREFIX}{number}"
            _run("ip", "netns", "add", name)
            links += [
                f"link add port{number} type veth peer name eth0 address {_mac(number)} netns {name}",
                f"link set port{number} master bridge up",
            ]
            caps.append(f"qdisc add dev port{number} root {cap}")
        _run("ip", "-n", PREFIX, "-batch", "-", lines=links)
        _run("tc", "-n", PREFIX, "-batch", "-", lines=caps)
        for number in range(count):
            up = [f"address add {address(number)}/16 dev eth0", "link set eth0 up", "link set lo up"]
            # All namespaces share one ARP table, which holds only 1,024 learnt entries.
            up += [f"neighbour add {address(other)} lladdr {_mac(other)} dev eth0" for other in range(count)]
            _run("ip", "-n", f"{PREFIX}{number}", "-batch", "-", lines=up)
            _run("tc", "-n", f"{PREFIX}{number}", "-batch", "-", lines=[f"qdisc add dev eth0 root {cap}"])
        started += [Host(number) for number in range(count)]
        yield started
    finally:
        for host in started:
            host.kill()
        for name in sorted(path.name for path in Path("/run/netns").glob(f"{PREFIX}*")):
            _run("ip", "netns", "delete", name)


def address(number: int) -> str:
    return f"10.77.{(number + 1) // 256}.{(number + 1) % 256}"


def _mac(number: int) -> str:
    return "02:00:00:00:" + number.to_bytes(2).hex(":")


def _run(*command: str, lines: list[str] | None = None) -> None:
    subprocess.run(command, input="\n".join(lines or ()), text=True, check=True)


def _work(namespace: str, orders: Connection) -> None:
    with open(f"/run/netns/{namespace}") as file:
        if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), f"cannot enter {namespace}")
    while True:
        function, args = orders.recv()
        try:
            orders.send((function(*args), None))
        except Exception as error:
            orders.send((None, error))


def _sent_bytes() -> int:
    # /sys shows the namespace that it was mounted in; this file that of the process.
    for line in Path(f"/proc/{os.getpid()}/net/dev").read_text().splitlines():
        name, _, counters = line.partition(":")
        if name.strip() == "eth0":
            return int(counters.split()[8])
    raise OSError("no eth0 here")
