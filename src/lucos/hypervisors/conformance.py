"""The conformance scenarios for all hypervisor drivers. `luc driver test` runs them on real guests."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Protocol
from uuid import uuid4

from lucos.actors import Message
from lucos.actors.disks import (
    Attachment,
    ChangeImage,
    CloseDisk,
    DropDisk,
    ImageTask,
    ListDisks,
    LocalDisk,
    LookUpImages,
    StoredImage,
    StoreDisk,
    Verb,
)
from lucos.actors.ports import (
    LEFT,
    AbortMigration,
    Checkpoint,
    DomainChanged,
    Hold,
    LetGo,
    Perform,
    Performed,
    Ping,
    Ran,
    Reboot,
    RunCommand,
    Sample,
    Sampled,
    SetSpec,
    SetWorkload,
    VmSample,
)
from lucos.model import (
    AnyAction,
    Boot,
    Kill,
    Migrate,
    Pause,
    Resume,
    Shutdown,
    ShutdownNode,
    Suspend,
    Unpause,
    VmSpec,
    VmState,
)
from lucos.model.vm.volume import Token

BOARD = "11111111-2222-3333-4444-555555555555"
VM = "ve.a"
SLOW_MIBPS = 0.4  # slow enough for a scenario to observe the running migration


class HypervisorDriver(Protocol):
    """Two empty hosts, h1 and h2, that reach each other; a client on each has subscribed."""

    changes: dict[str, list[DomainChanged]]

    def tell(self, host: str, message: Message) -> None: ...

    async def answer(self, host: str, call_id: int) -> Message:
        """Wait for the answer to a request that was sent with `tell`."""

    async def until(self, condition: Callable[[], bool], what: str) -> None:
        """Let time pass until `condition` holds. Fails on timeout."""

    def address(self, host: str) -> str:
        """The migration address of `host`, or an unreachable address for an unknown host."""


class Client:
    """Shorthands for the requests of the Hypervisor port. Each request gets a new `call_id`."""

    def __init__(self, driver: HypervisorDriver) -> None:
        self.driver = driver
        self._last_id = 0

    def start(self, action: AnyAction, host: str = "h1", **options: Any) -> int:
        self._last_id += 1
        if isinstance(action, Migrate):
            options["destination_address"] = self.driver.address(action.destination)
        self.driver.tell(host, Perform(self._last_id, action, **options))
        return self._last_id

    async def end(self, call_id: int, host: str = "h1") -> Performed:
        answer = await self.driver.answer(host, call_id)
        assert isinstance(answer, Performed)
        return answer

    async def perform(self, action: AnyAction, host: str = "h1", **options: Any) -> Performed:
        return await self.end(self.start(action, host, **options), host)

    async def done(self, action: AnyAction, host: str = "h1", **options: Any) -> Performed:
        performed = await self.perform(action, host, **options)
        assert performed.ok, performed
        return performed

    async def boot(self, workload: str = "idle", **spec: Any) -> VmSpec:
        wanted = VmSpec(VM, "ve", "mini", workload=workload, **{"uuid": BOARD, **spec})
        await self.done(Boot(VM, "h1"), spec=wanted)
        return wanted

    async def set_workload(self, workload: str, host: str = "h1") -> Performed:
        self._last_id += 1
        self.driver.tell(host, SetWorkload(self._last_id, VM, workload))
        return await self.end(self._last_id, host)

    async def describe(self, spec: VmSpec, host: str = "h1") -> Performed:
        self._last_id += 1
        self.driver.tell(host, SetSpec(self._last_id, spec))
        return await self.end(self._last_id, host)

    async def reboot(self, *, hard: bool = False) -> Performed:
        self._last_id += 1
        self.driver.tell("h1", Reboot(self._last_id, VM, hard))
        return await self.end(self._last_id)

    async def ran(self, line: str = "", pid: int = 0, for_s: float = 10.0) -> Ran:
        self._last_id += 1
        self.driver.tell("h1", RunCommand(self._last_id, VM, line, pid, for_s))
        answer = await self.end(self._last_id)
        assert answer.ran is not None, answer.error
        return answer.ran

    async def hold(self, number: int, for_s: float = 30.0, *, still: bool = False) -> Performed:
        self._last_id += 1
        self.driver.tell("h1", Hold(self._last_id, VM, number, for_s, still))
        return await self.end(self._last_id)

    async def until_paused(self) -> None:
        """Retry pausing the VM until its hold is released. No event reports the release."""
        while not (await self.perform(Pause(VM, "h1"))).ok:
            await asyncio.sleep(0.01)

    async def checkpoint(self, hold: int = 0, *, memory: bool = False) -> Performed:
        self._last_id += 1
        self.driver.tell("h1", Checkpoint(self._last_id, VM, "a test", hold, memory))
        return await self.end(self._last_id)

    async def ping(self) -> Performed:
        self._last_id += 1
        self.driver.tell("h1", Ping(self._last_id, VM))
        return await self.end(self._last_id)

    async def sample(self, host: str = "h1") -> dict[str, VmSample]:
        return {vm.spec.id: vm for vm in (await self.reading(host)).vms}

    async def reading(self, host: str = "h1") -> Sampled:
        self._last_id += 1
        self.driver.tell(host, Sample(self._last_id))
        answer = await self.driver.answer(host, self._last_id)
        assert isinstance(answer, Sampled)
        assert answer.error == ""
        return answer

    async def ask(self, kind: Callable[..., Message], *fields: object, host: str = "h1") -> Any:
        self._last_id += 1
        self.driver.tell(host, kind(self._last_id, *fields))
        return await self.driver.answer(host, self._last_id)

    async def disks(self, host: str = "h1") -> dict[str, LocalDisk]:
        listed = await self.ask(ListDisks, host=host)
        assert not listed.error
        return {disk.disk: disk for disk in listed.disks}

    async def clear(self) -> None:
        """Kill all VMs, delete all disks, and clear the recorded changes."""
        for host, changes in self.driver.changes.items():
            for vm, sample in (await self.sample(host)).items():
                await self.done(Kill(vm, host), host)
                if sample.state is not VmState.SLEEPING:
                    await self.driver.until(partial(_has_stopped, vm, changes), f"end of {vm}")
            for disk in await self.disks(host):
                await self.ask(CloseDisk, disk, host=host)
                await self.ask(DropDisk, disk, host=host)
            changes.clear()

    async def image(self, name: str) -> StoredImage:
        found: StoredImage = (await self.ask(LookUpImages, (name,))).images[name]
        return found

    async def heard(self, changes: list[str], host: str = "h1") -> None:
        """Assert that the VM reports exactly these changes, in this order."""

        def names() -> list[str]:
            return [change.change for change in self.driver.changes[host] if change.vm == VM]

        await self.driver.until(lambda: len(names()) >= len(changes), f"{changes} on {host}, not {names()}")
        assert names() == changes, names()


def _has_stopped(vm: str, changes: list[DomainChanged]) -> bool:
    return any((each.vm, each.change) == (vm, "stopped") for each in changes)


async def a_whole_life(driver: HypervisorDriver) -> None:
    client = Client(driver)
    spec = await client.boot()
    assert (await client.sample())[VM].state is VmState.RUNNING
    for action, state in (
        (Pause(VM, "h1"), VmState.PAUSED),
        (Unpause(VM, "h1"), VmState.RUNNING),
        (Suspend(VM, "h1"), VmState.SLEEPING),
        (Resume(VM, "h1"), VmState.RUNNING),
    ):
        await client.done(action)
        sample = (await client.sample())[VM]
        assert (sample.state, sample.spec) == (state, spec)
    await client.done(Kill(VM, "h1"))
    assert await client.sample() == {}
    await client.heard(["started", "paused", "resumed", "suspended", "resumed", "stopped"])
    assert all(change.spec == spec for change in driver.changes["h1"])


async def a_vm_that_wakes_is_here_all_the_time(driver: HypervisorDriver) -> None:
    """A resuming VM is never reported as incoming, which callers would treat as absent."""
    client = Client(driver)
    await client.boot()
    await client.done(Suspend(VM, "h1"))
    waking = client.start(Resume(VM, "h1"))
    for _ in range(100):  # some samples are taken while its memory is loaded
        assert not (await client.sample())[VM].incoming
    await client.end(waking)


async def a_sleeping_vm_can_be_killed(driver: HypervisorDriver) -> None:
    client = Client(driver)
    await client.boot()
    await client.done(Suspend(VM, "h1"))
    await client.done(Kill(VM, "h1"))
    assert await client.sample() == {}
    assert (await client.perform(Resume(VM, "h1"))).kind == "UnknownObject"


async def what_cannot_be_done_is_refused(driver: HypervisorDriver) -> None:
    client = Client(driver)
    for action in (Pause(VM, "h1"), Kill(VM, "h1"), Shutdown(VM, "h1"), Migrate(VM, "h1", "h2")):
        unknown = await client.perform(action)
        assert (unknown.ok, unknown.kind) == (False, "UnknownObject")
        assert VM in unknown.error
    assert (await client.perform(Boot(VM, "h1"))).kind == "InputError"
    huge = VmSpec(VM, "ve", "mini", memory_mib=64 * 1024 * 1024)
    assert (await client.perform(Boot(VM, "h1"), spec=huge)).kind == "Refused"
    spec = await client.boot()
    assert (await client.perform(Boot(VM, "h1"), spec=spec)).kind == "AlreadyExists"
    assert (await client.perform(Unpause(VM, "h1"))).kind == "Refused"
    assert (await client.perform(Resume(VM, "h1"))).kind == "Refused"
    assert (await client.set_workload("dance")).kind == "InputError"
    await client.done(Pause(VM, "h1"))
    assert (await client.set_workload("cpu:5")).kind == "Refused"
    assert (await client.reboot()).kind == "Refused"
    assert (await client.perform(Migrate(VM, "h1", "h2"))).kind == "Refused"
    assert (await client.sample())[VM].state is VmState.PAUSED


async def a_guest_boots_again(driver: HypervisorDriver) -> None:
    client = Client(driver)
    spec = await client.boot()
    while not (await client.set_workload("idle")).ok:
        pass  # it is still starting, and would not notice its button
    assert (await client.reboot()).ok
    assert (await client.reboot(hard=True)).ok
    here = (await client.sample())[VM]
    assert (here.spec, here.state) == (spec, VmState.RUNNING)
    await client.heard(["started", "rebooted", "rebooted"])


async def a_vm_moves(driver: HypervisorDriver) -> None:
    client = Client(driver)
    spec = await client.boot()
    moved = await client.done(Migrate(VM, "h1", "h2"))
    assert 0.0 < moved.downtime_ms < 1000.0 * moved.duration_s
    assert await client.sample("h1") == {}
    there = (await client.sample("h2"))[VM]
    assert (there.spec, there.state, there.incoming) == (spec, VmState.RUNNING, False)
    await client.heard(["started", "left"], "h1")
    await client.heard(["incoming", "arrived"], "h2")


async def _stays_at_its_source(client: Client) -> None:
    here = (await client.sample("h1"))[VM]
    assert (here.state, here.migrating, here.incoming) == (VmState.RUNNING, False, False)
    await client.heard(["started", "migration-failed"], "h1")
    await client.heard(["incoming", "migration-failed"], "h2")
    assert await client.sample("h2") == {}


async def _start_slow_migration(client: Client, **options: Any) -> int:
    call_id = client.start(Migrate(VM, "h1", "h2"), bandwidth_mibps=SLOW_MIBPS, **options)
    incoming = client.driver.changes["h2"]
    await client.driver.until(lambda: bool(incoming), "the destination to receive it")
    return call_id


async def an_aborted_migration_leaves_it_where_it_was(driver: HypervisorDriver) -> None:
    client = Client(driver)
    await client.boot()
    call_id = await _start_slow_migration(client)
    assert (await client.sample("h1"))[VM].migrating
    assert (await client.sample("h2"))[VM].incoming
    driver.tell("h1", AbortMigration(VM))
    failed = await client.end(call_id)
    assert (failed.ok, failed.kind) == (False, "OperationFailed")
    await _stays_at_its_source(client)


async def a_late_migration_is_aborted(driver: HypervisorDriver) -> None:
    client = Client(driver)
    await client.boot()
    failed = await client.end(await _start_slow_migration(client, timeout_s=2.0))
    assert (failed.ok, failed.kind) == (False, "OperationFailed")
    assert "2 s" in failed.error
    await _stays_at_its_source(client)


async def only_a_kill_interrupts_an_action(driver: HypervisorDriver) -> None:
    client = Client(driver)
    await client.boot()
    call_id = await _start_slow_migration(client)
    busy = await client.perform(Pause(VM, "h1"))
    assert (busy.ok, busy.kind) == (False, "Refused")
    await client.done(Kill(VM, "h1"))
    assert not (await client.end(call_id)).ok
    await client.heard(["incoming", "migration-failed"], "h2")
    assert (await client.sample("h1"), await client.sample("h2")) == ({}, {})


async def a_host_that_holds_a_vm_is_not_switched_off(driver: HypervisorDriver) -> None:
    client = Client(driver)
    await client.boot()
    refused = await client.perform(ShutdownNode(node="h1"))
    assert (refused.ok, refused.kind) == (False, "Refused")
    assert "h1" in refused.error
    assert (await client.sample())[VM].state is VmState.RUNNING


async def a_vm_stands_still_for_its_checkpoint(driver: HypervisorDriver) -> None:
    client = Client(driver)
    await client.boot()
    assert (await client.checkpoint()).ok
    assert (await client.checkpoint(hold=5)).kind == "Refused"
    assert (await client.hold(5)).ok
    assert (await client.checkpoint(hold=5)).kind == "Refused"  # prepared, but not paused
    assert (await client.hold(5, still=True)).ok
    assert (await client.ping()).ok
    for refused in (
        await client.perform(Pause(VM, "h1")),
        await client.hold(6),
        await client.checkpoint(),
        await client.checkpoint(hold=6),
    ):
        assert (refused.ok, refused.kind) == (False, "Refused")
    assert (await client.sample())[VM].state is VmState.RUNNING
    assert (await client.checkpoint(hold=5)).ok
    await client.done(Pause(VM, "h1"))
    await client.heard(["started", "paused"])
    # A paused VM can be checkpointed, and stays paused.
    assert (await client.hold(6, still=True)).ok
    assert (await client.checkpoint(hold=6)).ok
    assert (await client.sample())[VM].state is VmState.PAUSED


async def a_vm_goes_on_from_the_memory_of_its_checkpoint(driver: HypervisorDriver) -> None:
    client = Client(driver)
    spec = await client.boot()
    assert (await client.hold(5, still=True)).ok
    kept = await client.checkpoint(hold=5, memory=True)
    assert kept.ok, kept
    assert (await client.sample())[VM].state is VmState.RUNNING
    await client.done(Kill(VM, "h1"))
    await client.done(Resume(VM, "h2"), "h2", spec=spec, image=f"{VM}@{kept.version}")
    assert (await client.sample("h2"))[VM].state is VmState.RUNNING


async def a_vm_that_is_held_goes_on(driver: HypervisorDriver) -> None:
    client = Client(driver)
    await client.boot()
    assert (await client.hold(7, still=True)).ok
    driver.tell("h1", LetGo(VM, 6))
    assert (await client.checkpoint()).kind == "Refused"
    driver.tell("h1", LetGo(VM, 7))
    await client.until_paused()
    await client.done(Unpause(VM, "h1"))
    # A hold that is never released expires.
    assert (await client.hold(8, for_s=0.5, still=True)).ok
    await client.until_paused()
    assert (await client.checkpoint(hold=8)).kind == "Refused"


async def an_unreachable_destination_is_reported(driver: HypervisorDriver) -> None:
    client = Client(driver)
    await client.boot()
    failed = await client.perform(Migrate(VM, "h1", "h9"))
    assert (failed.ok, failed.kind) == (False, "Unreachable")
    assert (await client.sample())[VM].state is VmState.RUNNING


def _volume() -> tuple[VmSpec, list[str]]:
    """A VM that is new to the store, and its disk names for successive epochs."""
    seed = uuid4().hex[:12]
    return VmSpec(f"ve.v{seed}", "ve", "mini"), [Token(seed, epoch).name(0) for epoch in range(1, 5)]


async def a_disk_stays_on_its_host_until_it_is_dropped(driver: HypervisorDriver) -> None:
    client, (spec, (first, second, *_)) = Client(driver), _volume()
    vm = spec.id

    async def state(name: str) -> tuple[str, str, bool, bool, bool]:
        disk = (await client.disks())[name]
        return disk.volume, disk.vm, disk.asleep, disk.ended, disk.served

    await client.done(Boot(vm, "h1"), spec=spec, volumes={vm: Attachment(first)})
    assert await state(first) == (vm, vm, False, False, True)
    await client.done(Suspend(vm, "h1"))
    assert await state(first) == (vm, vm, True, False, True)
    for order in (CloseDisk, DropDisk):
        assert (await client.ask(order, first)).kind == "Refused"
    assert (await client.ask(StoreDisk, first, vm)).error
    await client.done(Kill(vm, "h1"))
    assert await state(first) == (vm, "", False, True, True)
    assert (await client.ask(CloseDisk, first)).ok
    assert await state(first) == (vm, "", False, True, False)
    assert await client.image(vm) == StoredImage(0, 0.0, first, open=True)
    elsewhere = await client.perform(
        Boot(vm, "h2"), "h2", spec=spec, image=LEFT, volumes={vm: Attachment(second)}
    )
    assert elsewhere.kind == "Refused"
    await client.done(Boot(vm, "h1"), spec=spec, image=LEFT, volumes={vm: Attachment(second, former=first)})
    assert first not in await client.disks()
    await client.done(Kill(vm, "h1"))
    stored, image = await client.ask(StoreDisk, second, vm), await client.image(vm)
    assert (image.version, image.writer, image.open) == (stored.version, second, False)
    assert stored.version
    assert (await client.ask(DropDisk, second, True)).kind == "Refused"
    for _ in range(2):
        assert (await client.ask(DropDisk, second)).ok
    assert second not in await client.disks()


async def a_disk_that_was_fenced_is_set_aside(driver: HypervisorDriver) -> None:
    client, (spec, (disk, away, back, _)) = Client(driver), _volume()
    vm, trashed = spec.id, f"{disk}+aside"

    async def change(*fields: Any) -> int:
        done = await client.ask(ChangeImage, ImageTask(*fields), host="h2")
        assert done.ok, done
        return int(done.version)

    await client.done(Boot(vm, "h1"), spec=spec, volumes={vm: Attachment(disk)})
    await client.done(Kill(vm, "h1"))
    assert await change(Verb.RENAME, trashed, vm, away) == 0
    assert (await client.ask(StoreDisk, disk, vm)).superseded
    assert (await client.ask(StoreDisk, disk, trashed)).version
    assert await change(Verb.RENAME, vm, trashed, back)
    assert await change(Verb.RENAME, trashed, vm, away) == 0  # late
    assert (await client.image(vm)).writer == back


Scenario = Callable[[HypervisorDriver], Awaitable[None]]
SCENARIOS: list[Scenario] = [
    a_whole_life,
    a_vm_that_wakes_is_here_all_the_time,
    a_sleeping_vm_can_be_killed,
    a_guest_boots_again,
    what_cannot_be_done_is_refused,
    a_vm_moves,
    an_aborted_migration_leaves_it_where_it_was,
    a_late_migration_is_aborted,
    only_a_kill_interrupts_an_action,
    a_host_that_holds_a_vm_is_not_switched_off,
    a_vm_stands_still_for_its_checkpoint,
    a_vm_goes_on_from_the_memory_of_its_checkpoint,
    a_vm_that_is_held_goes_on,
    an_unreachable_destination_is_reported,
    a_disk_stays_on_its_host_until_it_is_dropped,
    a_disk_that_was_fenced_is_set_aside,
]
