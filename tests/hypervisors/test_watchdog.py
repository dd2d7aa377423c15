"""The watchdog freezes processes that libvirt has on record as leased VMs, and no others."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from lucos.actors.ports import Curb
from lucos.hypervisors.watchdog import LIBVIRT, Watchdog, is_frozen, read, since_boot_s
from lucos.hypervisors.watchdog_control import allow, apply_guard

RECORD = """<domstatus><domain><name>{name}</name><metadata>
<lucos:vm xmlns:lucos="{uri}">{{"value":{{"id":"{name}","leased":{leased}}}}}</lucos:vm>
</metadata></domain></domstatus>"""
OURS = "urn:lucos:vm:1"


class Vms:
    """Processes that stand for QEMUs, with libvirt's record of them."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, name: str, *, leased: bool = True, uri: str = OURS) -> None:
        self.processes[name] = process = subprocess.Popen(["sleep", "1000"])
        (self.folder / f"{name}.pid").write_text(str(process.pid))
        record = RECORD.format(name=name, uri=uri, leased=str(leased).lower())
        (self.folder / f"{name}.xml").write_text(record)

    def wait_frozen(self, *names: str) -> None:
        """A signal takes a moment to have its effect."""
        deadline_s = time.monotonic() + 10.0
        while (frozen := {n for n, p in self.processes.items() if is_frozen(p.pid)}) != set(names):
            assert time.monotonic() < deadline_s, frozen
            time.sleep(0.001)


@pytest.fixture
def vms(tmp_path: Path) -> Iterator[Vms]:
    (tmp_path / "qemu").mkdir()
    vms = Vms(tmp_path / "qemu")
    yield vms
    for process in vms.processes.values():
        process.kill()
        process.wait()


def guarded(path: Path, lasts_s: float, *names: str) -> None:
    path.write_text("\n".join((str(since_boot_s() + lasts_s), *names)))


def test_leased_vms_run_while_they_are_allowed_and_no_longer(vms: Vms, tmp_path: Path) -> None:
    for name in ("shop.a", "shop.b"):
        vms.start(name)
    vms.start("free.a", leased=False)
    vms.start("foreign", uri="urn:somebody:else")
    guard = tmp_path / "guard"
    watchdog = Watchdog(guard, vms.folder)
    guarded(guard, 100.0, "shop.a")
    watchdog.poll()
    vms.wait_frozen("shop.b")
    guarded(guard, 100.0, "shop.a", "shop.b")
    watchdog.poll()
    vms.wait_frozen()
    guarded(guard, -0.1, "shop.a", "shop.b")
    watchdog.poll()
    vms.wait_frozen("shop.a", "shop.b")


@pytest.mark.parametrize("said", [None, "", "soon\nshop.a", "\x00"])
def test_without_a_guard_that_can_be_read_none_may_run(vms: Vms, tmp_path: Path, said: str | None) -> None:
    vms.start("shop.a")
    if said is not None:
        (tmp_path / "guard").write_text(said)
    Watchdog(tmp_path / "guard", vms.folder).poll()
    vms.wait_frozen("shop.a")


def test_a_vm_that_becomes_leased_is_noticed(vms: Vms, tmp_path: Path) -> None:
    vms.start("shop.a", leased=False)
    watchdog = Watchdog(tmp_path / "guard", vms.folder)
    watchdog.poll()
    vms.wait_frozen()
    (vms.folder / "shop.a.xml").write_text(RECORD.format(name="shop.a", uri=OURS, leased="true"))
    watchdog.poll()
    vms.wait_frozen("shop.a")


def test_the_agent_starts_one_watchdog_and_only_one(tmp_path: Path) -> None:
    assert not list(LIBVIRT.glob("*.xml")), "this would guard real VMs"
    guard = tmp_path / "luc" / "guard"

    def watchdogs() -> list[int]:
        found = []
        for path in Path("/proc").glob("[0-9]*/cmdline"):
            try:
                words = path.read_bytes().split(b"\0")
            except OSError:
                continue
            if str(guard).encode() in words:
                found.append(int(path.parent.name))
        return found

    def settled() -> list[int]:
        deadline_s = time.monotonic() + 10.0
        while len(watchdogs()) != 1:
            assert time.monotonic() < deadline_s
            time.sleep(0.01)
        return watchdogs()

    try:
        for _ in range(5):
            allow(guard, time.monotonic() + 10.0, ["shop.a"])
        (first,) = settled()
        until, vm = guard.read_text().splitlines()
        assert (0.0 < float(until) - since_boot_s() <= 10.0, vm) == (True, "shop.a")
        subprocess.run(["kill", "-9", str(first)], check=True)
        while watchdogs() in ([], [first]):
            # As the agent does at each beat: the lock outlives the process by a moment.
            allow(guard, time.monotonic() + 10.0, [])
        settled()
    finally:
        for pid in watchdogs():
            subprocess.run(["kill", "-9", str(pid)], check=True)


def test_the_next_agent_shortens_what_the_last_one_allowed_and_never_prolongs_it(tmp_path: Path) -> None:
    guard = tmp_path / "guard"
    guarded(guard, 600.0, "shop.a")
    apply_guard(guard, Curb(1, time.monotonic() + 9.0))
    until_s, vms = read(guard)
    assert (round(until_s - since_boot_s()), vms) == (9, ["shop.a"])
    apply_guard(guard, Curb(2, time.monotonic() + 600.0))
    assert read(guard) == (until_s, vms)
