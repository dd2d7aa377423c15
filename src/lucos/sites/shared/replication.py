"""Carries changes of the shared settings between cells, over the site link."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from lucos.access.messages import WEB, AccessChanged
from lucos.actors import address
from lucos.api.auth.signing import Signer
from lucos.common.clock import rng, unix_s
from lucos.common.errors import Busy, LucError, Refused, Stale, Unreachable
from lucos.common.plain import one_line
from lucos.common.tasks import try_all
from lucos.control.components import AgentComponents
from lucos.model import Event
from lucos.model.events import EventKind
from lucos.registry.client import retry_conflicts
from lucos.sites.shared import horizon, replica
from lucos.sites.shared.endorsements import endorse
from lucos.sites.shared.entries import RULES, removed_cells_in
from lucos.sites.shared.log import START, Entries, Position, Signed
from lucos.sites.shared.projection import project
from lucos.sites.shared.replica import Copy, Offer
from lucos.sites.shared.store import CopyCache, amend_copy, require_copy, with_trouble

PULL, PUSH, SUBMIT, NOTIFY = "settings.pull", "settings.push", "settings.submit", "settings.notify"
ANSWER_S = 10.0
TRANSFER_S = 60.0
"""Enough for the largest copy at 200 kbit/s."""
NOTIFY_S = 5.0
TRIES_MAX = 10
AT_ONCE = 64
ABOUT_CELL = "site "
"""With the name of a cell, the subject of a trouble."""


class Pull(msgspec.Struct, frozen=True):
    """Answered by an `Offer`. Without `known`, the offer has only the head."""

    known: Position | None = None


class Notify(msgspec.Struct, frozen=True):
    """Asks a cell to catch up with `head`. The answer is true if the cell has applied that change."""

    head: Position


def serve(agent: AgentComponents, cache: CopyCache) -> None:
    async def on_pull(_peer: str, request: Pull) -> Offer:
        log = (await cache.read() or await require_copy(agent)).log
        return replica.offer_for(log, request.known or log.head)

    async def on_push(peer: str, offer: Offer) -> bool:
        return (await _take_and_apply(agent, peer, offer)).log.includes(offer.head)

    async def on_submit(_peer: str, signed: Signed) -> bool:
        return await _order(agent, signed)

    async def on_notify(peer: str, request: Notify) -> bool:
        await catch_up(agent, peer, request.head)
        return (await apply(agent)).log.includes(request.head)

    agent.sites.answer(PULL, Pull, on_pull)
    agent.sites.answer(PUSH, Offer, on_push)
    agent.sites.answer(SUBMIT, Signed, on_submit)
    agent.sites.answer(NOTIFY, Notify, on_notify)


async def apply(agent: AgentComponents) -> Copy:
    """Bring this cell's tables and directory in line with its copy. Returns a copy that is applied."""
    copy = await require_copy(agent)
    await project(agent)
    agent.runtime.deliver(address(agent.node, WEB), AccessChanged(spreads=True), WEB)
    sites = agent.sites
    await sites.refresh()
    await sites.set_primary(copy.log.head.primary)
    for number, name in removed_cells_in(copy.log.entries).items():
        if number != sites.cells[sites.name].number:
            await sites.remove(number, name)
    return copy


async def commit(agent: AgentComponents, change: Callable[[Copy], Copy]) -> Copy:
    """Change this cell's copy, and record events for new losses and troubles."""
    seen: list[Copy] = []

    def changed(copy: Copy) -> Copy:
        seen.append(copy)
        return change(copy)

    after = await amend_copy(agent, changed)
    before = seen[-1]
    texts = [f"lost {line}" for line in after.lost if line not in before.lost]
    texts += [why for subject, why in after.troubles.items() if before.troubles.get(subject) != why]
    for text in texts:
        agent.events.record(Event(unix_s(), agent.node, EventKind.WARNING, "shared settings", one_line(text)))
    return after


async def head_of(agent: AgentComponents, cell: str) -> Position:
    return (await agent.sites.call(cell, PULL, Pull(), Offer, ANSWER_S)).head


async def fetch_offer(agent: AgentComponents, cell: str, *, whole: bool = False) -> Offer:
    known = START if whole else (await require_copy(agent)).log.head
    return await agent.sites.call(cell, PULL, Pull(known), Offer, TRANSFER_S)


def check_primary_exists(copy: Copy, cell: str, offer: Offer) -> None:
    removed = removed_cells_in(copy.log.entries).values()
    if offer.changes and (primary := offer.changes[-1].position.primary) in removed:
        raise Refused(f"{cell} follows the removed site {primary}", hint=f"run luc site promote in {cell}")


async def pull(agent: AgentComponents, cell: str, *, promoting: bool = False) -> Copy:
    """Take the verifiable changes that `cell` has."""
    return await _take(agent, cell, await fetch_offer(agent, cell), promoting=promoting)


async def _take(agent: AgentComponents, cell: str, offer: Offer, *, promoting: bool = False) -> Copy:
    horizons_s = await horizon.horizons_s(agent)
    orderers = {*agent.sites.cells} if promoting else {cell, agent.sites.name}

    async def attempt() -> bool:
        copy = await require_copy(agent)
        check_primary_exists(copy, cell, offer)
        steps = replica.follow_in_steps(copy, offer, orderers, unix_s(), horizons_s)
        while (result := next(steps)) is None:
            await asyncio.sleep(0)  # a stalled agent would be declared dead
        after, why = result
        if why:
            way_on = f"another admin's change resolves this; or, if you trust {cell}: luc site follow {cell}"
            after = with_trouble(after, ABOUT_CELL + cell, f"from {cell}, {why}; {way_on}")
        elif after.log.head != copy.log.head:
            after = without_rejections(after)
        return await commit(agent, lambda now: after if now == copy else now) == after

    if not await retry_conflicts(attempt):
        raise _contended()
    return await require_copy(agent)


def _contended() -> Busy:
    return Busy("others keep changing the shared settings", hint="repeat the command")


def without_rejections(copy: Copy) -> Copy:
    return replace(copy, troubles={key: why for key, why in copy.troubles.items() if key == RULES})


async def end_trouble(agent: AgentComponents, copy: Copy, cell: str) -> None:
    if (subject := ABOUT_CELL + cell) in copy.troubles:
        await commit(agent, lambda now: with_trouble(now, subject, ""))


async def catch_up(agent: AgentComponents, cell: str, head: Position) -> Copy:
    """Pull from a cell that has `head`. Changes that a relay cannot vouch for come from their primary."""
    copy = await require_copy(agent)
    for source in dict.fromkeys((cell, head.primary)):
        if copy.log.head < head and source != agent.sites.name and source in agent.sites.cells:
            copy = await _take_and_apply(agent, source, await fetch_offer(agent, source))
    return copy


async def _take_and_apply(agent: AgentComponents, cell: str, offer: Offer) -> Copy:
    before, after = await require_copy(agent), await _take(agent, cell, offer)
    return after if after.log.head == before.log.head else await apply(agent)


async def reconcile(agent: AgentComponents, cell: str, head: Position) -> None:
    """Bring this cell and a cell that has `head` to one history. Only this cell has to be able to call."""
    copy = await catch_up(agent, cell, head)
    if head < copy.log.head and not copy.log.includes(head):
        with suppress(Refused):  # the cell still gets this history
            copy = await _take_and_apply(agent, cell, await fetch_offer(agent, cell, whole=True))
    log, subject, here = copy.log, ABOUT_CELL + cell, agent.sites.name
    offer = replica.offer_for(log, head if head < log.head else START)
    if head == log.head or await _push(agent, cell, offer):
        return
    if log.head.primary == here and subject not in copy.troubles:
        why = f"{cell} rejects the shared settings of {here}; luc site settings in {cell} says why"
        await commit(agent, lambda now: with_trouble(now, subject, why))


async def _push(agent: AgentComponents, cell: str, offer: Offer) -> bool:
    """Returns whether the cell has the offer's head now."""
    for service, request in ((PUSH, offer), (NOTIFY, Notify(offer.head))):  # 0.4.0 only pulls
        with suppress(Refused):
            return await agent.sites.call(cell, service, request, bool, TRANSFER_S)
    return False


async def submit(
    agent: AgentComponents, signer: Signer, text: str, edit: Callable[[Entries], Entries]
) -> list[str]:
    """Have the primary order a change. Returns the cells that have not confirmed the change."""
    for tries in range(TRIES_MAX):
        copy = await _in_sync_with_primary(agent)
        primary = copy.log.head.primary
        after = edit(copy.log.entries)
        endorsement = endorse(copy.log, after, signer, unix_s())
        signed = copy.log.propose(after, text, signer, unix_s(), endorsement=endorsement)
        replica.order(copy, signed, primary, unix_s())
        if await _send(agent, primary, signed):
            return await announce(agent, signed)
        await asyncio.sleep(rng().uniform(0.0, 0.1 * tries))
    raise _contended()


async def _in_sync_with_primary(agent: AgentComponents) -> Copy:
    await agent.sites.refresh()
    copy, asked = await require_copy(agent), {agent.sites.name}
    while (primary := copy.log.head.primary) not in asked:
        asked.add(primary)
        try:
            head = await head_of(agent, primary)
            if head < copy.log.head:  # the primary has yielded, or was recovered from an outdated voter
                await reconcile(agent, primary, head)
            copy = await catch_up(agent, primary, head)
        except Unreachable as error:
            why = error.message.removeprefix(f"the site {primary} is unreachable: ")
            raise Unreachable(
                f"shared settings cannot change: the primary site {primary} is unreachable ({why})",
                hint="nothing has changed; luc site revoke blocks a user or token in this site; "
                f"if {primary} is lost for good: luc site promote",
            ) from None
        if copy.log.head < head:
            why = f"shared settings cannot change: this site rejects a change from {primary}"
            raise Refused(why, hint="luc site settings says why")
    return copy


async def _send(agent: AgentComponents, primary: str, signed: Signed) -> bool:
    """Returns False if another change came first. Repeats the request once, which is idempotent."""
    for _ in range(2):
        with suppress(Unreachable):
            if primary == agent.sites.name:
                return await _order(agent, signed)
            return await agent.sites.call(primary, SUBMIT, signed, bool, ANSWER_S)
    raise Unreachable(
        f"the primary site {primary} has not confirmed the change, which may still take effect",
        hint=f"when {primary} answers again, luc site settings lists the latest changes",
    )


async def _order(agent: AgentComponents, signed: Signed) -> bool:
    try:
        await commit(agent, lambda copy: replica.order(copy, signed, agent.sites.name, unix_s()))
    except Stale:
        return False
    return True


async def announce(agent: AgentComponents, signed: Signed) -> list[str]:
    """Apply an ordered change here and in the other cells. Returns the cells that have not confirmed."""
    head, behind = signed.position, []

    async def notify(cell: str) -> bool:
        return await agent.sites.call(cell, NOTIFY, Notify(head), bool, NOTIFY_S)

    try:
        offer = Offer(head, (signed,))
        await commit(agent, lambda copy: replica.follow(copy, offer, {head.primary}, unix_s())[0])
        await apply(agent)
    except LucError:  # the change stands, and `SettingsSync` applies it later
        behind.append(agent.sites.name)
    return behind + await failing_cells(agent, notify)


async def failing_cells(agent: AgentComponents, work: Callable[[str], Awaitable[bool]]) -> list[str]:
    """Run `work` for each other cell. Returns the cells for which `work` failed or returned False."""
    results = await try_all(agent.sites.others, work, AT_ONCE)
    return [cell for cell, result in results.items() if result is not True]
