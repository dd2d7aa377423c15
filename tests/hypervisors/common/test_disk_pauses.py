"""A VM paused by a disk error reports one failure event, one recovery event, and the true cause."""

from __future__ import annotations

import errno
import socket
from pathlib import Path

import pytest

from lucos.actors.ports import DISK_FAILED, DISK_RECOVERED, DISK_TROUBLE, VmSample
from lucos.common.errors import ErrorKind, Unreachable
from lucos.disks.nbd.faults import ExportHealth, Fault
from lucos.disks.service import control
from lucos.hypervisors.common import pauses
from lucos.hypervisors.common.pauses import CALM_S, DiskPauses, Health, ask_health
from lucos.model import DataDisk, VmSpec, VmState
from lucos.storage import protocol

SPEC = VmSpec("shop.db", "shop", "mini", disks=(DataDisk("data", 1, life="life"),))
FAILED = VmSample(SPEC, VmState.PAUSED, cause=ErrorKind.DISK_FAILED)
RUNNING, PAUSED = VmSample(SPEC, VmState.RUNNING), VmSample(SPEC, VmState.PAUSED)
FULL = "the drive of h1 is full (free some space there: df -h /guests)"


def health(*disks: ExportHealth | None) -> Health:
    return {SPEC.id: disks}


def full(age_s: float = 0.0, waiting_s: float = 0.0) -> Health:
    return health(ExportHealth(Fault(errno.ENOSPC, age_s=age_s), waiting_s))


class Host:
    def __init__(self) -> None:
        self.pauses, self.time_s = DiskPauses("h1", Path("/guests")), 0.0
        self.changes: list[str] = []

    def sees(self, sample: VmSample, found: Health, after_s: float = 2.0) -> str:
        self.time_s += after_s
        self.changes += [each.change for each in self.pauses.update([sample], found, self.time_s)]
        return self.pauses.marked(sample).trouble.removeprefix(DISK_TROUBLE)


def test_a_vm_that_retries_has_one_event_at_each_end() -> None:
    host = Host()
    for _ in range(3):
        assert host.sees(FAILED, full()) == FULL
        assert host.sees(RUNNING, full(2.0)) == FULL
        assert host.sees(RUNNING, full(30.0, waiting_s=28.0), 28.0) == FULL
        assert host.sees(RUNNING, full(0.0)) == FULL  # it failed after libvirt was read
    assert host.sees(RUNNING, full(CALM_S, waiting_s=0.01), CALM_S) == ""
    assert host.changes == [DISK_FAILED, DISK_RECOVERED]
    assert not host.pauses.need_health([RUNNING])


@pytest.mark.parametrize(
    ("found", "cause"),
    [
        (Unreachable("gone"), "does not answer (systemctl restart luc-disks on h1)"),
        (health(ExportHealth(), None), "does not serve it"),
        (health(ExportHealth()), "knows of no error"),
        (health(ExportHealth(Fault(errno.EROFS))), "the drive of h1 fails: Read-only file system (dmesg"),
        (
            health(
                ExportHealth(Fault(errno.ENOSPC, age_s=9.0)), ExportHealth(Fault(errno.EIO, "away", "do"))
            ),
            "away (do)",
        ),
    ],
)
def test_the_cause(found: Health, cause: str) -> None:
    assert cause in Host().sees(FAILED, found)


def test_no_vm_recovers_while_the_service_is_silent() -> None:
    host = Host()
    host.sees(FAILED, full())
    assert "does not answer" in host.sees(RUNNING, Unreachable("gone"), 600.0)
    assert host.sees(RUNNING, health(ExportHealth())) == ""


def test_a_vm_that_its_user_pauses_or_ends_has_not_recovered() -> None:
    host = Host()
    host.sees(FAILED, full())
    assert host.sees(PAUSED, full(100.0), 100.0) == ""
    assert host.pauses.update([], {}, 200.0) == []
    assert host.changes == [DISK_FAILED]
    assert not host.pauses.need_health([])


def test_an_overtaken_reading_begins_nothing() -> None:
    host = Host()
    host.sees(RUNNING, full(100.0))
    assert (host.sees(FAILED, full(100.0), -1.0), host.changes) == ("", [])


def test_the_service_is_asked_about_all_disks_of_a_vm(tmp_path: Path) -> None:
    broken = ExportHealth(Fault(errno.EIO))
    with control.answering(
        tmp_path, [control.operation(protocol.Health)(lambda: {"life": broken, "other": ExportHealth()})]
    ):
        assert ask_health(tmp_path, [("uuid", SPEC)]) == {SPEC.id: [None, broken]}


def test_a_service_that_hangs_does_not_hold_up_samples(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pauses, "ANSWER_S", 0.01)
    monkeypatch.chdir(tmp_path)
    with socket.socket(socket.AF_UNIX) as hung:
        hung.bind(control.NAME)
        hung.listen()
        assert isinstance(ask_health(tmp_path, []), Unreachable)
