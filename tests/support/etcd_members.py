"""Members of an etcd cluster on the loopback, each a process that tests kill, hang and start again."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path

import msgspec

from lucos.actors.real.etcd.client import EtcdClient
from lucos.lab.host import HEALTH_PORT, client_url, member_command

START_TIMEOUT_S = 300.0


def address(number: int) -> str:
    """The loopback has an address for every process and member, so ports are never taken."""
    pid = os.getpid()
    return f"127.{pid >> 8 & 255}.{pid & 255}.{(pid >> 16) * 4 + number}"


class _Header(msgspec.Struct):
    member_id: int


class _Status(msgspec.Struct):
    header: _Header
    leader: int = 0


class EtcdMembers:
    """`start` them first, `stop` them at last. Clusters that run at once need different `numbers`, 0 to 3.

    `certificates` is a folder as `member_command` wants it.
    """

    def __init__(
        self, folder: Path, numbers: tuple[int, ...] = (1, 2, 3), certificates: Path | None = None
    ) -> None:
        self._folder = folder
        self._certificates = certificates
        self._addresses = {f"m{number}": address(number) for number in numbers}
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self.names = tuple(self._addresses)
        secure = certificates is not None
        self.endpoints = [client_url(one, secure=secure) for one in self._addresses.values()]

    def start(self, *names: str) -> None:
        """Start these members, or all."""
        for name in names or self.names:
            command = member_command(name, self._addresses, self._folder / name, self._certificates)
            with (self._folder / f"{name}.log").open("ab") as log:
                # They go with this process, however it ends.
                self._processes[name] = subprocess.Popen(
                    ["setpriv", "--pdeathsig", "KILL", *command], stdout=log, stderr=log
                )

    def wait(self) -> None:
        """Until every member follows a leader."""
        deadline_s = time.monotonic() + START_TIMEOUT_S
        for name, at in self._addresses.items():
            while not _healthy(at):
                if time.monotonic() > deadline_s or self._processes[name].poll() is not None:
                    log = (self._folder / f"{name}.log").read_text(errors="replace")
                    raise AssertionError(f"{name} does not become healthy:\n{log[-2000:]}")
                time.sleep(0.05)

    def clear(self) -> None:
        """Delete all keys."""
        everything = {"key": b"\0", "range_end": b"\0"}
        client = EtcdClient(self.endpoints, None)
        client.ask("/v3/kv/deleterange", everything, object, time.monotonic() + START_TIMEOUT_S, again=True)
        client.close()

    def leader(self) -> str:
        """The member that leads now."""
        for name, url in zip(self.names, self.endpoints, strict=True):
            client = EtcdClient([url], None)
            status = client.ask("/v3/maintenance/status", {}, _Status, time.monotonic() + 5.0, again=True)
            client.close()
            if status.leader == status.header.member_id:
                return name
        raise AssertionError("no member leads")

    def kill(self, name: str) -> None:
        process = self._processes[name]
        process.kill()
        process.wait()

    def hang(self, name: str) -> None:
        self._processes[name].send_signal(signal.SIGSTOP)
        # The other threads still answer requests until one thread is scheduled and takes the signal.
        os.waitid(os.P_PID, self._processes[name].pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def go_on(self, name: str) -> None:
        self._processes[name].send_signal(signal.SIGCONT)

    def stop(self) -> None:
        for name in self._processes:
            self.kill(name)


def _healthy(at: str) -> bool:
    with suppress(OSError), closing(HTTPConnection(at, HEALTH_PORT, timeout=5)) as connection:
        connection.request("GET", "/health")
        return b'"true"' in connection.getresponse().read()
    return False
