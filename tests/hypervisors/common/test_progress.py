"""Stall detection for long actions, with a fake libvirt in virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from math import inf
from threading import Event
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import pytest
from msgspec.structs import replace

from lucos.actors.ports import Perform
from lucos.common.errors import OperationFailed, Refused, Unreachable
from lucos.hypervisors.common.migration import Migrations
from lucos.hypervisors.common.progress import ProgressMonitor
from lucos.hypervisors.timeouts import STANDSTILL_S, MigrationProgress, StallDetector, Step
from lucos.lab.processes import PATIENCE_S
from lucos.model import DataDisk, Migrate, VmSpec
from support.virtual_time import in_virtual_time

MEMORY_MIB, RATE_MIBPS = 512 * 1024, 200
VM = VmSpec("shop.db", "shop", "debian", memory_mib=MEMORY_MIB)


@pytest.fixture(autouse=True)
def without_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Virtual time does not wait for one."""

    async def ask(_: Migrations, call: Callable[[], Any]) -> Any:
        return call()

    monkeypatch.setattr(Migrations, "_ask", ask)


async def suspend(stalls_s: float, told: list[str], *, aborts: bool = True) -> tuple[str, bool]:
    """Why the watch gave up, and whether the save has ended."""
    loop = asyncio.get_running_loop()
    save: asyncio.Future[None] = loop.create_future()
    if stalls_s == inf:
        loop.call_later(MEMORY_MIB / RATE_MIBPS, save.set_result, None)

    def progress(_vm: str) -> MigrationProgress:
        left_mib = MEMORY_MIB - RATE_MIBPS * min(loop.time(), stalls_s)
        return MigrationProgress(loop.time(), MEMORY_MIB, left_mib, RATE_MIBPS, 1)

    def abort(_vm: str) -> None:
        if aborts:
            save.set_exception(OperationFailed("canceled by client"))

    async def call(_vm: str, what: Callable[[Any], Any], _pool: object = None) -> Any:
        return what(SimpleNamespace(progress=progress, abort=abort, uuid=str, spec_of=lambda _: VM))

    unused: Any = None
    gauges = ProgressMonitor(call, unused, unused, unused)
    stall = await gauges.attend(save, VM.id, "suspend", 0, told.append)
    return stall.message if stall else "", save.done()


def test_a_save_may_take_as_long_as_it_moves() -> None:
    told: list[str] = []
    assert in_virtual_time(suspend(inf, told))[0] == ("", True)
    assert any(
        text.startswith("saving its memory: 50 % of 512.0 GiB, 200 MiB/s, 22 min left") for text in told
    )


@pytest.mark.parametrize("aborts", [True, False])
def test_a_save_that_stalls_is_aborted_and_says_where_it_stood(aborts: bool) -> None:
    found, took_s = in_virtual_time(suspend(1320.0, [], aborts=aborts))
    assert found == ("no progress for 300 s (saving its memory: 50 % of 512.0 GiB)", aborts)
    assert 1320.0 + STANDSTILL_S < took_s < 1320.0 + STANDSTILL_S + 40.0


def test_a_guest_stays_large_when_libvirtd_is_slow_to_say_so() -> None:
    async def call(_vm: str, what: Callable[[Any], Any], _pool: object = None) -> Any:
        await asyncio.sleep(10.0 - asyncio.get_running_loop().time())
        return what(SimpleNamespace(progress=lambda _: None, abort=str, uuid=str, spec_of=lambda _: VM))

    async def story() -> OperationFailed | None:
        unused: Any = None
        save = asyncio.create_task(asyncio.sleep(2 * STANDSTILL_S))
        return await ProgressMonitor(call, unused, unused, unused).attend(
            save, VM.id, "suspend", 0, [].append
        )

    assert in_virtual_time(story())[0] is None


@pytest.mark.parametrize("step", [Step("starting"), Step("saving its memory", 8.0, 8.0)])
def test_the_time_for_what_nothing_counts_grows_with_the_guest(step: Step) -> None:
    small, large = StallDetector(0.0, 1024), StallDetector(0.0, MEMORY_MIB)
    for detector in (small, large):
        detector.poll(0.0, step)
    assert large.poll(3600.0, step) == step.name
    with pytest.raises(OperationFailed, match="no progress for 402 s"):
        small.poll(3600.0, step)


async def move_again(stalls_s: float, told: list[str]) -> tuple[str, int]:
    """A VM whose disk takes an hour to come. Why its move ended, and how often the disk was offered."""
    loop, disks = asyncio.get_running_loop(), MagicMock()
    disks.elsewhere_bytes = lambda *_: max(3600 - int(min(loop.time(), stalls_s)), 0) << 28 or None
    disks.precopy.return_value = None
    disks.leave.side_effect = Refused("the destination is full")

    async def call(_vm: str, what: Callable[[Any], Any], _pool: object = None) -> Any:
        return what(SimpleNamespace(progress=lambda _: None, abort=str, uuid=str, spec_of=lambda _: VM))

    unused: Any = MagicMock()
    migrations = Migrations(unused, call, unused, unused, disks)
    move = asyncio.create_task(migrations.run(VM.id, Perform(1, Migrate(VM.id, "h2", "h3"))))
    await ProgressMonitor(call, disks, unused, migrations).attend(move, VM.id, "migrate", 0, told.append)
    return str(move.exception()), disks.leave.call_count


def test_a_second_move_waits_for_the_disk_of_the_first() -> None:
    told: list[str] = []
    (why, offers), took_s = in_virtual_time(move_again(inf, told))
    assert (why.endswith("the destination is full"), offers, int(took_s)) == (True, 1, 3600)
    assert any(text.startswith("fetching its disk from its former host: 50 % of 900.0 GiB") for text in told)


def test_a_second_move_is_given_up_when_that_disk_stalls() -> None:
    (why, offers), _ = in_virtual_time(move_again(100.0, []))
    assert (why.endswith("aborted before its memory was sent; it is still here"), offers) == (True, 0)


async def move_large(
    trouble: Callable[[float], float], told: list[str], silences: int = 0
) -> tuple[str, MagicMock]:
    """A VM whose disks are done after 30 and 60 minutes of copying; `trouble` says how long that was."""
    loop, disks = asyncio.get_running_loop(), MagicMock()
    spec, needs_s = replace(VM, disks=(DataDisk("data", life="data"),)), {VM.id: 1800, "data": 3600}
    disks.elsewhere_bytes.return_value = None
    disks.precopy.side_effect = lambda name, *_: (
        max(needs_s[name] - int(trouble(loop.time())), 0) << 28 or None
    )
    disks.leave.side_effect = [*[Unreachable("h3 is silent")] * silences, Refused("the destination is full")]

    async def call(_vm: str, what: Callable[[Any], Any], _pool: object = None) -> Any:
        return what(SimpleNamespace(progress=lambda _: None, abort=str, uuid=str, spec_of=lambda _: spec))

    unused: Any = MagicMock()
    migrations = Migrations(unused, call, unused, unused, disks)
    order = Perform(1, Migrate(VM.id, "h2", "h3"), None, "there", 100.0, 60.0)
    move = asyncio.create_task(migrations.run(VM.id, order))
    await ProgressMonitor(call, disks, unused, migrations).attend(move, VM.id, "migrate", 0, told.append)
    return str(move.exception()), disks


def test_all_disks_are_copied_in_turn_before_the_memory() -> None:
    def restart(now_s: float) -> float:
        if 100 < now_s < 340:
            raise Unreachable("the disk service restarts")
        return now_s

    told: list[str] = []
    (why, disks), took_s = in_virtual_time(move_large(restart, told))
    assert (why.endswith("the destination is full"), int(took_s)) == (True, 3600)
    assert any(text.startswith("copying disk 2 of 2: 50 % of 4") for text in told)
    assert any(
        text.startswith("waiting: the disk service restarts (copying disk 1 of 2: 5 %") for text in told
    )
    asked = [each.args for each in disks.precopy.call_args_list]
    assert asked[:2] == [(VM.id, "there", 100 << 20)] * 2
    assert asked[-2:] == [(VM.id, "there", 100 << 20), ("data", "there", 100 << 20)]
    assert disks.keep.call_count == 1


@pytest.mark.parametrize(("silences", "cause"), [(20, "the destination is full"), (10_000, "h3 is silent")])
def test_an_outage_right_after_the_copy_is_waited_for_but_not_for_ever(silences: int, cause: str) -> None:
    told: list[str] = []
    (why, disks), _ = in_virtual_time(move_large(lambda now_s: now_s, told, silences))
    assert (why.endswith(cause), disks.keep.call_count) == (True, 1), why
    assert "waiting: h3 is silent (preparing its destination)" in told


def broken(now_s: float) -> float:
    if now_s > 100:
        raise OperationFailed("h3 does not answer")
    return now_s


@pytest.mark.parametrize(
    ("trouble", "cause"),
    [(broken, "h3 does not answer"), (lambda now_s: min(now_s, 100), "it is still here")],
)
def test_a_copy_that_fails_or_stalls_is_cancelled(trouble: Callable[[float], float], cause: str) -> None:
    (why, disks), _ = in_virtual_time(move_large(trouble, []))
    assert (why.endswith(cause), disks.leave.call_count, disks.keep.call_count) == (True, 0, 1)


async def end_a_move(how: str) -> Any:
    """Returns the error of a migration that the method `how` ends while memory is on its way."""
    began, aborted, disks = asyncio.Event(), asyncio.Event(), MagicMock()
    disks.has_left.return_value = False
    disks.elsewhere_bytes.return_value = disks.precopy.return_value = None

    async def migrate(*_: object) -> None:
        began.set()
        await aborted.wait()
        raise OperationFailed("the job has ended")

    async def call(_vm: str, what: Callable[[Any], Any], _pool: object = None) -> Any:
        guest = SimpleNamespace(uuid=str, spec_of=lambda _: VM, state=lambda _: "running", migrate=migrate)
        guest.abort, guest.permit_downtime = lambda _: aborted.set(), MagicMock()
        return await done if asyncio.iscoroutine(done := what(guest)) else done

    unused: Any = MagicMock(bandwidth_mibps=0, migration_timeout_s=0)
    migrations = Migrations(unused, call, unused, unused, disks)
    move = asyncio.create_task(migrations.run(VM.id, Perform(1, Migrate(VM.id, "h2", "h3"))))
    await began.wait()
    await getattr(migrations, how)(VM.id)
    await asyncio.wait({move})
    return move.exception()


@pytest.mark.parametrize(
    ("vm", "expected_ms"),
    [
        (VM, [300, 300, 300, 600, 600, 1000, 1000]),
        (replace(VM, downtime_max_ms=2000), [300, 300, 300, 600, 600, 1200, 2000]),
        (replace(VM, downtime_max_ms=100), [100] * 7),
    ],
)
def test_the_downtime_rises_once_a_round_while_the_guest_writes_too_fast(
    vm: VmSpec, expected_ms: list[int]
) -> None:
    guest, disks = (
        MagicMock(uuid=str, spec_of=lambda _: vm, migrate=lambda *_: asyncio.sleep(6.5)),
        MagicMock(),
    )
    disks.elsewhere_bytes.return_value = disks.precopy.return_value = None
    disks.tunnel_rate_bytes_s.return_value = 5e6
    guest.progress.side_effect = [
        MigrationProgress(0, 1000, 500, 100, rounds, 0, dirty_mibps, can_wait=True)
        for rounds, dirty_mibps in [(1, 0), (2, 10), (3, 200), (3, 200), (4, 200), (5, 200)]
    ]

    async def call(_vm: str, what: Callable[[Any], Any], _pool: object = None) -> Any:
        return await done if asyncio.iscoroutine(done := what(guest)) else done

    unused: Any = MagicMock(bandwidth_mibps=8, migration_timeout_s=0)
    migrations = Migrations(unused, call, unused, unused, disks)
    in_virtual_time(migrations.run(vm.id, Perform(1, Migrate(vm.id, "h2", "h3"))))
    assert [it.args[1:] for it in guest.permit_downtime.call_args_list] == [(ms, 5e6) for ms in expected_ms]
    disks.limit_tunnel.assert_called_once_with(vm.id, 8 * 2**20)


@pytest.mark.parametrize("early", [True, False])
def test_an_abort_does_not_wait_for_a_dead_destination(early: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()  # with threads
    monkeypatch.setattr("lucos.hypervisors.common.migration._CLEANUP_S", 0.0)
    asked, answered, kept, disks = Event(), Event(), Event(), MagicMock()
    disks.elsewhere_bytes.return_value = None
    disks.precopy.side_effect = lambda *_: asked.set() or answered.wait(PATIENCE_S)
    disks.keep.side_effect = lambda *_: kept.set()

    async def call(_vm: str, what: Callable[[Any], Any], _pool: object = None) -> Any:
        return what(SimpleNamespace(abort=str, uuid=str, spec_of=lambda _: VM))

    async def story() -> None:
        unused: Any = MagicMock()
        migrations = Migrations(unused, call, unused, unused, disks)
        migrations.begin(VM.id)
        move = asyncio.create_task(migrations.run(VM.id, Perform(1, Migrate(VM.id, "h2", "h3"))))
        if not early:
            await asyncio.to_thread(asked.wait, PATIENCE_S)
        await migrations.cancel(VM.id)
        with pytest.raises(OperationFailed, match="aborted before its memory was sent"):
            await move
        assert not (asked if early else kept).is_set()
        answered.set()
        assert await asyncio.to_thread(kept.wait, PATIENCE_S)
        migrations.close()

    asyncio.run(story())


def test_progress_reads_well_on_a_slow_link() -> None:
    detector, step = StallDetector(0.0, 0.0), Step("copying", 40.0, 2.0**20)
    detector.poll(0.0, replace(step, done_mib=0.0))
    assert detector.poll(100.0, step) == "copying: 0 % of 1.0 TiB, 0.4 MiB/s, 30 days left"
    assert detector.poll(220.0, step) == "copying: 0 % of 1.0 TiB, no progress for 2 min"


def test_a_cancelled_move_blames_no_host() -> None:
    (cancelled, _), (failed, _) = in_virtual_time(end_a_move("cancel")), in_virtual_time(end_a_move("abort"))
    assert ("aborted on request; it is still here" in cancelled.message, cancelled.hint) == (True, "")
    assert "luc doctor" in failed.hint
