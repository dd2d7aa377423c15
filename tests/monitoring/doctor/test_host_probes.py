"""The probes of a host, and the agent's files, on a real drive that is full or read-only."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from threading import Event as Flag

import pytest

from lucos.actors.message import Stamp
from lucos.actors.real.runtime import ActorStore
from lucos.actors.real.stamps import CLOCK_S, ReplayWindows, begin_session
from lucos.api.answers import Status
from lucos.control.config import AgentConfig, Identity, Security
from lucos.control.event_log import EventLog
from lucos.hypervisors.common import console_logs
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.model import Event
from lucos.monitoring.doctor.checks.conditions import check_disk, check_layout, check_writes
from lucos.monitoring.doctor.probes import Probe
from support.storage.mounts import tmpfs


class Drive:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        keys = Security(ca=str(folder.parent / "ca.pem"))
        self.config = AgentConfig(Identity("h1", "192.0.2.1", state_dir=str(folder)), keys)

    def fail(self, how: str) -> None:
        if how == "read-only":
            subprocess.run(["mount", "-o", "remount,ro", self.folder], check=True)
        else:
            with suppress(OSError):
                (self.folder / "ballast").write_bytes(bytes(2 << 20))

    def mend(self) -> None:
        subprocess.run(["mount", "-o", "remount,rw", self.folder], check=True)
        (self.folder / "ballast").unlink(missing_ok=True)


@pytest.fixture
def drive(tmp_path: Path) -> Iterator[Drive]:
    with tmpfs(tmp_path / "state", 1 << 20) as folder:
        yield Drive(folder)


@pytest.mark.lab
def test_the_doctor_finds_both_without_an_agent(drive: Drive) -> None:
    assert [each.status for each in (*check_disk(drive.config), *check_writes(drive.config))] == [Status.OK]
    drive.fail("full")
    (full,) = (*check_disk(drive.config), *check_writes(drive.config))
    assert (full.status, full.text) == (Status.ERROR, f"only 0.0 MiB of 1.0 MiB are free in {drive.folder}")
    drive.fail("read-only")
    (found,) = check_writes(drive.config)
    assert found.text == f"{drive.folder} takes no writes (read-only file system)"


@pytest.mark.lab
def test_a_drain_is_advised_only_if_the_disks_can_leave(drive: Drive, tmp_path: Path) -> None:
    (guests := drive.folder / "guests").symlink_to(tmp_path)
    drive.fail("read-only")
    assert "luc host drain h1" in check_writes(drive.config)[0].fix
    drive.mend()
    guests.unlink()
    guests.mkdir()
    drive.fail("read-only")
    assert "cannot move" in check_writes(drive.config)[0].fix


@pytest.mark.lab
def test_the_doctor_names_disks_that_lie_apart_from_replicas(drive: Drive, tmp_path: Path) -> None:
    (drive.folder / "guests").symlink_to(tmp_path)
    assert "two file systems" in check_layout(drive.config)[0].text
    (drive.folder / "replicas").symlink_to(tmp_path)
    assert check_layout(drive.config) == []


@pytest.mark.lab
@pytest.mark.parametrize("how", ["full", "read-only"])
def test_states_and_events_wait_until_the_drive_takes_them(drive: Drive, tmp_path: Path, how: str) -> None:
    def store() -> ActorStore:
        return ActorStore(drive.folder / "actors", tmp_path / "spare")

    def events() -> EventLog:
        return EventLog("h1", drive.folder / "events.jsonl", lambda *_: None, float)

    log, texts = events(), [f"{number} {'x' * 3000}" for number in range(4)]
    store().save("host", b"")
    log.record(Event(0.0, "h1", "warning", "h1", texts[0]))
    drive.fail(how)
    store().save("host", b"draining")
    for text in texts[1:3]:
        log.record(Event(0.0, "h1", "warning", "h1", text))
    assert begin_session(drive.folder / "session", 5.0) == 5000
    restarted = store()
    restarted.catch_up()
    assert restarted.load("host") == b"draining"
    drive.mend()
    restarted.catch_up()
    log.record(Event(0.0, "h1", "warning", "h1", texts[3]))
    assert (ActorStore(drive.folder / "actors").load("host"), os.listdir(tmp_path / "spare")) == (
        b"draining",
        [],
    )
    assert [event.text for event in events().since(0.0, 10)] == texts


def test_a_probe_that_hangs_holds_up_nobody_and_gets_no_second_thread() -> None:
    began, go_on = list[int](), Flag()
    probe = Probe(lambda: began.append(1) or go_on.wait(PATIENCE_S), False)
    probe.start()
    probe.start()
    assert (probe.value, probe.waited_s > 0) == (False, True)
    go_on.set()
    wait_until(lambda: not probe.waited_s, PATIENCE_S, "its end")
    assert (probe.value, began) == (True, [1])


def test_datagrams_tell_the_clocks_of_others_also_where_they_are_refused() -> None:
    heard = ReplayWindows()
    assert not heard.objection("h2", Stamp(1, 1, 999_400), 0.0, 1e6)
    assert heard.objection("h2", Stamp(1, 1, 5), 0.0, 1e6)  # a repeated one says nothing
    assert heard.objection("h3", Stamp(1, 1, 0), 0.0, 1e6)
    assert (heard.ahead_s(1.0), heard.ahead_s(CLOCK_S)) == ({"h2": 600.0, "h3": 1e6}, {})


def test_logs_of_vms_that_are_gone_have_a_bound(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(console_logs, "FORMER_BYTES_MAX", 25)
    names = [
        "notes.txt",
        "shop.db.log",
        "shop.db.log.1",
        "job.a.log",
        "job.a.png",
        "job.b.log.0",
        "job.b.log",
    ]
    for age, name in enumerate(names):
        (tmp_path / name).write_bytes(bytes(10))
        os.utime(tmp_path / name, (age, age))
    console_logs.prune_logs(tmp_path, {"shop.db"})
    assert set(names) - set(os.listdir(tmp_path)) == {"job.a.log", "job.a.png"}
    monkeypatch.setattr(console_logs, "FORMER_FILES_MAX", 1)
    console_logs.prune_logs(tmp_path, {"shop.db"})
    assert sorted(os.listdir(tmp_path)) == ["job.b.log", "notes.txt", "shop.db.log", "shop.db.log.1"]
