"""Wakes hosts that power saving has switched off, when a request cannot be placed without them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import TypeVar

from msgspec.structs import replace

from lucos.actors import Answer, Ask, Calls, Message, World
from lucos.common.errors import Refused
from lucos.common.plain import lasted, listed
from lucos.environments.messages import Surveyed
from lucos.model import Node, Resources
from lucos.model.events import EventKind
from lucos.resources.messages import Snapshot

POWER_SAVER = "power-saver"
ASK_S, WAKE_ANSWER_S, POLL_S, REPORT_S = 3.0, 60.0, 3.0, 30.0
WAIT_MAX_S = 1800.0
ROUNDS_MAX = 5

T = TypeVar("T")


class ExpectSleepers(Message, frozen=True):
    """To the local environments tracker: whether its surveys must ask `POWER_SAVER` for sleeping hosts."""

    expected: bool


class AskSleepers(Ask["Sleepers"], frozen=True):
    """To the local `POWER_SAVER`: start to wake the hosts in `wake`."""

    wake: tuple[str, ...] = ()
    cause: str = ""


class Sleepers(Answer, frozen=True):
    """The `hosts` that may be woken or are `waking`, and the error of each host that `failed` to wake."""

    hosts: dict[str, Node]
    waking: tuple[str, ...]
    failed: dict[str, str]
    off: tuple[str, ...] = ()  # as in `Surveyed`


class HostsAsleep(Refused):
    """The request about `subject` needs these sleeping hosts. It may be repeated once they are on."""

    def __init__(self, subject: str, hosts: Iterable[str]) -> None:
        self.subject, self.hosts = subject, tuple(hosts)
        text = f"{subject} needs {listed(self.hosts)}, which power saving has switched off"
        super().__init__(text, hint="luc host power status shows the hosts")

    def order(self, call_id: int) -> AskSleepers:
        return AskSleepers(call_id, self.hosts, f"{self.subject} needs it")


def check_awake(survey: Surveyed, subject: str, hosts: Iterable[str]) -> None:
    if asleep := sorted(survey.asleep.keys() & hosts):
        raise HostsAsleep(subject, asleep)


def as_awake(survey: Surveyed, hosts: Iterable[str] | None = None) -> Surveyed:
    """The survey as it will be when these sleeping hosts are on; by default, all of them."""
    if not survey.asleep:
        return survey
    snapshots = dict(survey.snapshots)
    for name in survey.asleep if hosts is None else hosts:
        vms = snapshots[name].vms if name in snapshots else ()  # a stopping host may still have some
        snapshots[name] = Snapshot(0, survey.asleep[name], vms, Resources(), 0, "")
    return replace(survey, snapshots=snapshots)


async def with_wakes(world: World, calls: Calls, attempt: Callable[[], Awaitable[T]]) -> T:
    """Repeat `attempt` after waking the hosts that it lacks. No lock is held during the wait."""
    for _ in range(ROUNDS_MAX):
        try:
            return await attempt()
        except HostsAsleep as need:
            await _wake(world, calls, need)
    try:
        return await attempt()
    except HostsAsleep as need:
        raise Refused(need.message, hint=need.hint) from None


async def _wake(world: World, calls: Calls, need: HostsAsleep) -> None:
    """Wait until all hosts are on, or one has failed."""
    began_s = report_s = world.now_s()
    left = [*need.hosts]
    while left and (waited_s := world.now_s() - began_s) < WAIT_MAX_S:
        if world.now_s() >= report_s:
            report_s += REPORT_S
            text = f"waiting for {listed(left)} to wake" + (f" ({lasted(waited_s)})" if waited_s else "")
            world.emit(EventKind.VM_PROGRESS, need.subject, text)
        answer: Sleepers | None = await calls.reply(POWER_SAVER, need.order, WAKE_ANSWER_S)
        if answer:
            for host in (host for host in left if host in answer.failed):
                world.emit(EventKind.WARNING, need.subject, answer.failed[host])
                return
            left = [host for host in left if host in answer.hosts]
        await calls.pause(POLL_S)
