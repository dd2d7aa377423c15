"""`luc doctor --burn-in`: tests the hosts with real guests, through the API that users have."""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import TypeVar

from lucos.api import requests
from lucos.api.answers import Finding, NodeRow, Status, VmRow
from lucos.api.client import Client
from lucos.common.errors import LucError, OperationFailed, UnknownObject
from lucos.model import Outcome

T = TypeVar("T")

MEASURE_S = 2
DATA_MIB = 16
"""The guest rewrites this much of its disk. Each migration copies it, also over a WAN."""
BOOT_S = 180.0
POLL_S = 0.3
TRIES = 3

_VE = """\
[ve]
name = "{name}"
image = "mini"

[network]

[[vm]]
name = "guest"
memory_mib = 192
disk_gib = 1

[[vm]]
name = "peer"
"""
# The data lies behind the image's file system.
_WRITE = f"dd of=/dev/vda bs=4M seek=32 count={DATA_MIB // 4} oflag=direct conv=fsync status=none"
_READ = f"dd if=/dev/vda bs=4M skip=32 count={DATA_MIB // 4} iflag=direct status=none"
_FILL = f"dd if=/dev/urandom of=/run/data bs=1M count={DATA_MIB} iflag=fullblock status=none"
_MEMORY_HASH, _DISK_HASH = "busybox md5sum </run/data", f"{_READ} | busybox md5sum"
_SERVE = "setsid nc -ll -p 5001 -e dd if=/dev/zero bs=256k status=none </dev/null >/dev/null 2>&1 &"
# These two print pairs of a time and a count of bytes.
_DISK_SPEED = f"""\
read -r now _ </proc/uptime; echo $now 0; end=$((${{now%.*}} + {MEASURE_S})) bytes=0
while [ ${{now%.*}} -le $end ]; do
    {_WRITE} if=/run/data || exit
    read -r now _ </proc/uptime; bytes=$((bytes + {DATA_MIB << 20}))
done
echo $now $bytes"""
_NETWORK_SPEED = f"""\
sample() {{ read -r now _ </proc/uptime; echo $now $(cat /sys/class/net/eth0/statistics/rx_bytes); }}
ping -c 1 -W 20 $peer >/dev/null || {{ echo "$peer does not answer" >&2; exit 1; }}
nc $peer 5001 -e dd of=/dev/null bs=256k status=none &
sleep 1; sample; sleep {MEASURE_S}; sample; kill $!"""
_STALLED_BYTES = 16 << 10
_DAMAGE_FIX = "test the memory and the drives of the hosts; luc doctor --all --bundle"


class _Damaged(OperationFailed):
    """A guest has lost data. No migration excuses that."""


class BurnIn:
    """One guest visits each host. A second guest follows one host behind, and sends data to the first."""

    def __init__(self, client: Client, progress: Callable[[str], None]) -> None:
        self._client, self._progress = client, progress
        self._ve = f"burn-in-{secrets.token_hex(3)}"
        self._guest, self._peer = f"{self._ve}.guest", f"{self._ve}.peer"
        self._findings: list[Finding] = []
        self._damage: list[Finding] = []
        self._hash = ""
        self._hosts: dict[str, str] = {}

    def run(self) -> list[Finding]:
        """A step that fails becomes a finding. The guests are deleted in any case."""
        hosts = self._usable(self._call(requests.Nodes()))
        try:
            with self._step("", "guests"):
                first = self._boot()
                at = hosts.index(first) + 1 if first in hosts else 0
                for host in (*hosts[at:], *hosts[:at]):
                    self._undisturbed(partial(self._visit, self._settled()[self._guest], host))
                self._undisturbed(self._restore)
        finally:
            with self._step("", "cleanup", f"luc rm {self._ve}"):
                self._delete()
        return self._findings

    def _usable(self, rows: list[NodeRow]) -> list[str]:
        """Sorted by site, so that the guests cross each WAN link once."""
        hosts = []
        for row in sorted((it for it in rows if not it.witness), key=lambda it: (it.site, it.name)):
            if row.status == "alive" and not row.draining:
                hosts.append(row.name)
            else:
                text = f"not tested: its status is {'drained' if row.status == 'alive' else row.status}"
                self._findings.append(Finding(row.name, "burn-in", Status.WARNING, text))
        return hosts

    def _boot(self) -> str:
        self._progress(f"starting the test guests of {self._ve}")
        began_s = time.monotonic()
        self._call(requests.Run(file=requests.VeFile(_VE.format(name=self._ve))))
        self._await_boot(self._guest)
        host = self._row(self._guest).node
        self._ok(host, "boot", f"a test guest was up after {time.monotonic() - began_s:.1f} s")
        self._await_boot(self._peer)
        self._exec(self._peer, _SERVE)
        self._hash = self._exec(self._guest, f"{_FILL} && {_WRITE} if=/run/data && {_MEMORY_HASH}")
        return host

    def _undisturbed(self, step: Callable[[], None]) -> None:
        """Repeat a step during which the scheduler migrated a guest: it has failed, or tested other hosts."""
        before = len(self._findings)
        for _ in range(TRIES):
            self._findings[before:] = (it for it in self._findings[before:] if it in self._damage)
            self._hosts = self._settled()
            step()
            if self._settled() == self._hosts:
                return
        text = "the scheduler kept migrating the test guests, so the last results may be of other hosts"
        self._findings.append(Finding("", "burn-in", Status.WARNING, text, "repeat it with less load"))

    def _visit(self, source: str, host: str) -> None:
        self._progress(f"testing {host}")
        for vm in (vm for vm, now in [*self._hosts.items()] if now != source):
            with self._step(source, "migration"):
                self._migrate(vm, source)
        if (source := self._hosts[self._guest]) != host:
            with self._step(host, "migration"):
                done = self._migrate(self._guest, host)
                self._verify("memory", _MEMORY_HASH)
                self._verify("disk", _DISK_HASH)
                took = f"in {done.duration_s:.1f} s, paused for {done.downtime_ms:.0f} ms"
                self._ok(host, "migration", f"from {source} {took}; memory and disk are intact")
        if self._hosts[self._guest] != host:
            return
        with self._step(host, "disk speed"):
            self._ok(host, "disk speed", f"{self._rate(_DISK_SPEED) / 2**20:,.1f} MiB/s of flushed writes")
        with self._step(host, "network speed"):
            peer = self._row(self._peer)
            rate_mbps = self._rate(f"peer={peer.address}\n{_NETWORK_SPEED}") * 8 / 1e6
            self._ok(host, "network speed", f"{rate_mbps:,.1f} Mbit/s from a guest on {peer.node}")

    def _migrate(self, vm: str, host: str) -> Outcome:
        done = _checked(self._call(requests.Migrate(vm, host)))
        self._hosts[vm] = host
        return done

    def _settled(self) -> dict[str, str]:
        """The host of each guest, once no migration runs."""
        while True:
            rows = [*map(self._row, (self._guest, self._peer))]
            if not any(row.migrating_to for row in rows):
                return {row.id: row.node for row in rows}
            time.sleep(POLL_S)

    def _restore(self) -> None:
        self._progress("restoring a checkpoint")
        with self._step(self._row(self._guest).node, "restore"):
            self._exec(self._guest, f"[ ! -e /run/data ] || {_WRITE} if=/run/data")  # for a second try
            self._change(requests.Checkpoint(self._ve))
            self._exec(self._guest, f"{_WRITE} if=/dev/zero")
            began_s = time.monotonic()
            self._change(requests.Restore(self._ve))
            self._await_boot(self._guest)
            text = f"the guest was up from its checkpoint after {time.monotonic() - began_s:.1f} s"
            self._verify("disk", _DISK_HASH)
            self._hosts = self._settled()
            self._ok(self._hosts[self._guest], "restore", f"{text}; its disk is intact")

    def _delete(self) -> None:
        self._progress(f"deleting {self._ve}")
        with suppress(UnknownObject):
            self._change(requests.Delete(self._ve))
        for disk in self._call(requests.Disks(volumes=True, set_aside=True)):
            if disk.id and disk.name in (self._guest, self._peer):
                with suppress(UnknownObject):
                    self._change(requests.Discard(disk.id))

    def _verify(self, what: str, line: str) -> None:
        if self._exec(self._guest, line) != self._hash:
            raise _Damaged(f"the guest's {what} lacks the data that was written", hint=_DAMAGE_FIX)

    def _rate(self, line: str) -> float:
        began_s, first, ended_s, last = map(float, self._exec(self._guest, line).split())
        if last - first < _STALLED_BYTES:
            raise OperationFailed("the transfer stalled", hint="luc doctor --all checks MTUs and firewalls")
        return (last - first) / (ended_s - began_s)

    def _await_boot(self, vm: str) -> None:
        until_s = time.monotonic() + BOOT_S
        while True:
            try:
                self._exec(vm, "true")
                return
            except OperationFailed:
                if time.monotonic() > until_s:
                    raise
                time.sleep(POLL_S)

    def _exec(self, vm: str, line: str) -> str:
        (ran,) = self._call(requests.Exec(vm, line))
        if ran.error or ran.code:
            raise OperationFailed(f"{vm}: {ran.error or ran.err.strip() or f'exit status {ran.code}'}")
        return ran.out

    def _row(self, vm: str) -> VmRow:
        if row := next((it for it in self._call(requests.Ps(self._ve)) if it.id == vm), None):
            return row
        raise OperationFailed(f"{vm} has stopped")

    def _change(self, request: requests.Request[list[Outcome]]) -> None:
        for outcome in self._call(request):
            _checked(outcome)

    def _call(self, request: requests.Request[T]) -> T:
        return self._client.call(request)

    def _ok(self, host: str, check: str, text: str) -> None:
        self._findings.append(Finding(host, check, Status.OK, text))

    @contextmanager
    def _step(self, host: str, check: str, fix: str = "") -> Iterator[None]:
        try:
            yield
        except LucError as error:
            fix = fix or error.hint or "luc events shows what happened"
            self._findings.append(Finding(host, check, Status.ERROR, error.message, fix))
            if isinstance(error, _Damaged):
                self._damage.append(self._findings[-1])


def _checked(outcome: Outcome) -> Outcome:
    if not outcome.ok:
        raise OperationFailed(f"{outcome.vm}: {outcome.error}")
    return outcome
