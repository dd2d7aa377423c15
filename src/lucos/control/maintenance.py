"""The maintenance lock: which cluster-wide work may run at the same time.

1. Work starts only while none of the kinds in its row of `CONFLICTS` runs.
2. An upgrade or a reboot ends with its command, so it holds the lease of `LOCK`.
3. A rotation or a split outlasts any host, so its own record holds the lock.
4. The holder of the lease renews it before each step, and stops if the renewal is refused.
5. The work itself causes outages. So a holder regains an expired lease, unless another took it meanwhile.
"""

from __future__ import annotations

import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager, suppress
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec

from lucos.actors.ports import Record, RegistryGet
from lucos.api import requests
from lucos.api.client import Client
from lucos.common.errors import InputError, LucError, Refused
from lucos.common.file_locks import try_lock
from lucos.model.ready import ready
from lucos.registry.client import Agent, Caller, ask
from lucos.registry.encoding import value_of
from lucos.registry.lease import Lease
from lucos.registry.renewal import renewing
from lucos.registry.table import Table


class Work(StrEnum):
    UPGRADE = "upgrade"
    REBOOT = "reboot"
    ROTATION = "key rotation"
    SPLIT = "split"
    POWER_OFF = "power-off"
    JOIN = "join"
    RENAME = "rename"


CONFLICTS: dict[Work, set[Work]] = {
    # A rotation blocks neither of these two: they may be what repairs the host that it waits for.
    Work.UPGRADE: {Work.UPGRADE, Work.REBOOT, Work.SPLIT},
    Work.REBOOT: {Work.UPGRADE, Work.REBOOT, Work.SPLIT},
    Work.ROTATION: {Work.SPLIT},
    Work.SPLIT: {Work.UPGRADE, Work.REBOOT, Work.ROTATION, Work.SPLIT},
    Work.POWER_OFF: {Work.UPGRADE, Work.ROTATION, Work.SPLIT},
    Work.JOIN: {Work.SPLIT},
    Work.RENAME: {Work.SPLIT},
}
"""For each kind of work, the running work that blocks it."""

LEASE_S = 60.0
LOCK = Table("upgrade", bytes)
"""Hosts of 0.4.0 take the same lease. They too know a reboot by `_FOR_REBOOT` in its holder's name."""
ROTATION_KEY, SPLIT_KEY = "renewal", "split/current"
_FOR_REBOOT = "the reboot of"
_LEASED = {Work.UPGRADE, Work.REBOOT}

AsyncRenewal = Callable[[], Coroutine[None, None, None]]


class Running(NamedTuple):
    work: Work
    text: str
    hint: str

    def refusal(self) -> Refused:
        return Refused(self.text, hint=self.hint)


@ready
class _Rotation(msgspec.Struct):
    """The fields of a `Renewal` that hold the lock."""

    change: object = None
    asked: tuple[str, ...] = ()


@ready
class _Split(msgspec.Struct):
    """The fields of a `Split` that hold the lock."""

    site: str
    phase: str


def running_in(records: Mapping[str, Record], kinds: set[Work]) -> Iterator[Running]:
    """The work of these kinds that holds the lock."""
    if (record := records.get(LOCK.prefix)) and record.holder and _leased_by(record.holder).work in kinds:
        yield _leased_by(record.holder)
    if Work.ROTATION in kinds and (record := records.get(ROTATION_KEY)):
        rotation = value_of(record, _Rotation)
        if rotation.change or rotation.asked:
            yield Running(Work.ROTATION, "a key rotation runs", "luc keys show has its progress")
    if Work.SPLIT in kinds and (record := records.get(SPLIT_KEY)):
        split = value_of(record, _Split)
        if split.phase not in ("done", "aborted"):
            hint = f"luc site split {split.site} --yes waits for the end of the split"
            yield Running(Work.SPLIT, f"the site {split.site} is being split off", hint)


def _leased_by(holder: str) -> Running:
    hint = "if it has ended there, try again in a minute"
    if _FOR_REBOOT in holder:
        return Running(Work.REBOOT, f"luc host reboot runs on {holder}", hint)
    return Running(Work.UPGRADE, f"luc cluster upgrade runs on {holder}", hint)


async def find_running(caller: Caller, kinds: set[Work]) -> Running | None:
    lease = await LOCK.record(caller) if kinds & _LEASED else None
    reply = await ask(caller, partial(RegistryGet, prefix=ROTATION_KEY, also=(SPLIT_KEY,), exact=True))
    records = {record.key: record for record in (lease, *reply.records) if record}
    return next(running_in(records, kinds), None)


async def blocker_of(caller: Caller, work: Work) -> Running | None:
    return await find_running(caller, CONFLICTS[work])


async def check_may_start(caller: Caller, work: Work) -> None:
    if blocker := await blocker_of(caller, work):
        raise blocker.refusal()


async def take_lock(caller: Caller, work: Work, lease: Lease, epoch: int) -> int:
    """Take or renew a lease of `LOCK`, or raise `Refused`. `epoch` is the last call's result, or 0."""
    record = await LOCK.record(caller) or Record(lease.key, b"", 0)
    is_held = record.holder == lease.holder
    if not is_held:  # a split that starts after this check waits for the lease
        await check_may_start(caller, work)
    # A renewal whose answer was lost may have regained the lease.
    latest_own = epoch + 1 if is_held else epoch
    if epoch and record.epoch > latest_own:
        raise Refused("another upgrade or reboot has run meanwhile", hint="luc operation ls lists it")
    reply = await lease.acquire(caller, create=b"")
    if not reply.ok:
        raise _leased_by(next((it.holder for it in reply.records if it.holder), "another host")).refusal()
    return reply.records[0].epoch


def reboot_holder(leader: str, host: str, operation: str) -> str:
    return f"{leader} ({_FOR_REBOOT} {host}, operation {operation})"


@asynccontextmanager
async def maintenance(agent: Agent, work: Work, holder: str) -> AsyncIterator[AsyncRenewal]:
    """Hold the lock in an agent. Yields the renewal that must precede each step."""
    lease, epoch = LOCK.lease(holder, LEASE_S), 0

    async def renew() -> None:
        nonlocal epoch
        epoch = await take_lock(agent, work, lease, epoch)

    await renew()
    async with renewing(agent, lease, renew):
        yield renew


@contextmanager
def leading(socket: str, site: str = "") -> Iterator[Callable[[], None]]:
    """As `maintenance`, for an upgrade. Its client holds the lock, because the agent restarts."""
    client, over, epoch = Client(socket, site), threading.Event(), 0

    def renew() -> None:
        nonlocal epoch
        try:
            epoch = client.call(requests.LeadUpgrade(LEASE_S, epoch)) or 0
        except InputError:  # an agent of 0.4.0 takes no epoch
            epoch = 0
            client.call(requests.LeadUpgrade(LEASE_S))

    def keep_renewing() -> None:
        while not over.wait(LEASE_S / 6):
            with suppress(LucError):  # the renewal before the next step decides
                renew()

    client.call(requests.Ping())
    with Path(client.path).with_name("upgrade.lock").open("w") as lock:
        if not try_lock(lock):
            raise Refused("luc cluster upgrade runs on this host already", hint="wait for it, or end it")
        renew()
        renewals = threading.Thread(target=keep_renewing, daemon=True)
        renewals.start()
        try:
            yield renew
        finally:
            over.set()
            renewals.join()
            with suppress(LucError):
                client.call(requests.LeadUpgrade(0.0))
