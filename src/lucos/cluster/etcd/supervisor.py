"""Tracks etcd's members, and adds or removes members while this agent holds the lock.

Stops the agent if the other hosts use a different registry (split brain).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from math import inf
from typing import TypeVar

import msgspec

from lucos.actors.ports import Record
from lucos.actors.real.etcd.client import EtcdFailed
from lucos.actors.real.etcd.cluster import EtcdCluster, EtcdMember
from lucos.cluster.etcd import identity, member, staging
from lucos.cluster.etcd.connection import place_of
from lucos.cluster.etcd.defragmentation import Note
from lucos.cluster.etcd.identity import odd_one_out
from lucos.cluster.etcd.member_changes import (
    SUPERVISOR,
    Keeping,
    KeepRegistry,
    MemberManager,
    ThisRegistry,
    WhichRegistry,
    step_down,
)
from lucos.cluster.etcd.recovery import save_replaced
from lucos.cluster.etcd.state_file import (
    KnownRegistry,
    by_distance,
    endpoints_of,
    known,
    nearest_first,
    remember,
)
from lucos.cluster.etcd.survey import survey
from lucos.common.clock import now_s, rng, unix_s
from lucos.common.errors import LucError, OperationFailed, Refused, Unreachable
from lucos.common.retries import Attempts
from lucos.control.agent import AgentContext
from lucos.control.calls import call_each
from lucos.control.controller import Controller
from lucos.control.queries.trackers import member_of
from lucos.overlay import Member
from lucos.registry.client import retry_conflicts

T = TypeVar("T")

ROUND_S = 3.0
# The first HURRIES rounds are quick, since other hosts are usually met soon after the start.
HURRY_S = 0.3
HURRIES = 20
# How often a host that is no member of etcd refreshes the list of members.
FOLLOW_S = 20.0
# How often a host looks up the members that are outside its view.
LOOK_UP_S = 600.0
# The lock's holder renews it each round.
LOCK_S = 12.0
ASKED_MAX = 3
TRIES_MAX = 5
ASK_TIMEOUT_S = 5.0
REMOVE_TIMEOUT_S = 60.0
SETTLE_S = 10.0
EXPECT_S = 120.0

log = logging.getLogger("lucos.registry")


class RegistrySupervisor(Controller):
    """Manages this host's part in etcd membership.

    `endpoints` lists etcd's URLs, nearest first, and changes in place. `note` emits an event. Hold `changing`
    to modify the local member or the CA key.
    """

    name = "etcd-members"
    period_s = HURRY_S

    def __init__(self, agent: AgentContext, note: Note) -> None:
        super().__init__()
        self._agent = agent
        self._config = agent.config
        self._node = agent.config.agent.node
        self._address = agent.config.agent.listen
        self._managed = agent.config.registry.managed
        self._id = known(self._config).id if self._managed else ""
        self._before: tuple[str, ...] = ()
        self._tries = 0
        self._confirmed: set[str] = set()
        self._became_member = False  # during this round
        self._here = False
        self._followed_s = 0.0
        self._rounds = 0
        self._outside_view: dict[str, Member] = {}
        self._looked_up_s = -inf
        self._expected: dict[str, tuple[str, float]] = {}
        self.changing = asyncio.Lock()
        self.endpoints = endpoints_of(self._config)
        if self._managed:
            tls = member.tls(self._config)
            self._cluster = EtcdCluster(self.endpoints, tls)
            self._member_manager = MemberManager(agent, self.endpoints, tls, note)

    def start(self) -> None:
        super().start()
        self.listen(self._agent, SUPERVISOR, {WhichRegistry: self._describe, KeepRegistry: self._keep})

    # --- leaving ------------------------------------------------------------------------------------------

    async def leave(self) -> None:
        """Remove this host from etcd before it leaves the cluster; see `remove`."""
        self._here = True
        others = (other for other in self._agent.members() if other.node != self._node)
        # The witness's vote may be needed when the other hosts return.
        if self._config.agent.witness or any(other.present and not other.witness for other in others):
            await self.remove(self._node)

    async def remove(self, node: str) -> None:
        """Remove `node` from the registry's members, and let another host replace it if there is one.

        Waits for the removal. Raises `Refused` if the registry cannot work without that member, and
        `Unreachable` if the registry does not answer.
        """
        if not self._managed:
            return
        await self._mark(node, gone=True)
        if not await self._members_become(lambda now: all(one.name != node for one in now), REMOVE_TIMEOUT_S):
            await self._mark(node, gone=False)
            raise Refused(
                f"{node} is a registry member, and the other hosts cannot continue without it now",
                hint="luc doctor shows which of them do not answer",
            )
        # With an even number of voters, one more is removed. Wait for that, or it would delay the next
        # command.
        await self._members_become(lambda now: sum(not one.learns for one in now) % 2 == 1, SETTLE_S)

    async def _members_become(
        self, wanted: Callable[[tuple[EtcdMember, ...]], bool], timeout_s: float
    ) -> bool:
        """Poll etcd's member list until it satisfies `wanted`. Returns False on timeout."""
        async for _ in Attempts(HURRY_S, timeout_s):
            with suppress(Unreachable):  # the members that stay may have to elect a leader
                if wanted(await self._members()):
                    return True
        return False

    async def revoke(self, serials: Collection[str]) -> None:
        """Make this host's etcd member refuse these certificates, by serial number.

        Call it periodically: it does nothing while the member is starting or stopping.
        """
        if self._managed and self.running and not self.changing.locked():
            async with self.changing:
                await self._attempt(asyncio.to_thread(member.revoke, self._config, serials))

    async def answering(self) -> dict[str, bool]:
        """Whether each voting member of the registry answers. Raises `EtcdFailed`."""
        states = await asyncio.to_thread(survey, self._cluster, {})
        return {state.host: state.seat.answers for state in states if not state.member.learns}

    async def restart(self, authorities: Collection[str]) -> None:
        """See `member.restart`."""
        async with self.changing:
            await asyncio.to_thread(member.restart, self._config, authorities)

    async def voters(self) -> set[str]:
        """The hosts that run a member of the managed etcd. Raises `Unreachable`."""
        if not self._managed:
            return set()
        return {one.name for one in await self._members()}

    async def _members(self) -> tuple[EtcdMember, ...]:
        try:
            return await asyncio.to_thread(self._cluster.members)
        except EtcdFailed as error:
            raise Unreachable(f"the registry does not answer: {error}", hint="luc doctor says why") from None

    async def _mark(self, node: str, *, gone: bool) -> None:
        """Record whether `node` has left the cluster."""

        async def mark() -> bool:
            record = await self._record()
            old = identity.decode(record.value)
            if (node in old.gone) == gone:
                return True
            new = msgspec.structs.replace(old, gone=tuple(sorted({*old.gone} ^ {node})))
            return await identity.IDENTITY.put(self._agent, "", new, record.version)

        await retry_conflicts(mark, tries=inf)

    # --- rounds -------------------------------------------------------------------------------------------

    async def step(self) -> None:
        if self._managed and staging.is_unsettled(self._config):
            async with self.changing:
                await self._attempt(asyncio.to_thread(staging.settle, self._config))
        if not self._rounds and self._managed and member.keeps(self._config):
            await self._attempt(asyncio.to_thread(member.service(self._config).start))
        self._rounds += 1
        busy = await self._attempt(self._round())
        self.period_s = HURRY_S if busy or self._rounds <= HURRIES else ROUND_S * rng().uniform(0.8, 1.2)

    async def _attempt(self, work: Awaitable[T]) -> T | None:
        try:
            return await work
        except (LucError, EtcdFailed) as error:
            log.info("registry: %s", str(error).removeprefix("registry: "))
        except OSError as error:
            log.warning("registry: %s", error)
        return None

    async def _round(self) -> bool:
        """Run one round. Returns whether the next should follow soon."""
        self._became_member = False
        keeps = self._managed and member.keeps(self._config)
        if keeps or (self._managed and now_s() > self._followed_s + FOLLOW_S):
            await self._follow(keeps)
        if keeps and any(host.witness for host in self._agent.members()):
            await self._ask_returned_voters()
            keeps = member.keeps(self._config)
        if self._tries < TRIES_MAX:
            await self._compare()
        if self._managed and not self._here:
            # This host may have left and rejoined while it was still listed as gone.
            await self._mark(self._node, gone=False)
            self._here = True
        if not keeps:
            return False
        if self._config.agent.witness:  # it could give new members no CA key
            await asyncio.to_thread(step_down, self._config)
            return False
        try:
            return await self._maintain()
        except Unreachable:
            # Reads work but writes fail, so etcd may be full.
            await self._member_manager.relieve()
            raise

    async def _follow(self, keeps: bool) -> None:
        """Refresh the list of members. If this host was removed from it, delete its data and the CA key."""
        try:
            async with self.changing:
                members = await asyncio.to_thread(self._cluster.members)
                if keeps and not any(member.peer_url(self._address) in one.peer_urls for one in members):
                    await asyncio.to_thread(self._move_or_resign, members)
        except EtcdFailed:
            await self._discover_members()
            raise
        self._followed_s = now_s()
        urls = {one.name: one.client_urls[0] for one in members if one.client_urls and not one.learns}
        now = known(self._config)
        # Equally near members keep their order. The file has that order for the next start.
        urls = {name: urls[name] for name in (*now.members, *sorted(urls)) if name in urls}
        urls = by_distance(self._node, urls, self._outside_view | {m.node: m for m in self._agent.members()})
        self._use(urls)
        self._id = now.id  # luc cluster recover may have changed it
        if [*urls.items()] != [*now.members.items()]:
            remember(self._config, KnownRegistry(self._id, urls))
            await self._record()
        if not self._agent.whole and now_s() > self._looked_up_s + LOOK_UP_S:
            self._looked_up_s = now_s()
            found = await asyncio.gather(*(self._attempt(member_of(self._agent, name)) for name in urls))
            self._outside_view = {
                host.node: msgspec.structs.replace(host, rtt_s=0.0) for host in found if host
            }

    def _move_or_resign(self, members: Collection[EtcdMember]) -> None:
        """A voter with a new address keeps its data and its vote. A learner is added anew."""
        voter = next((one for one in members if one.name == self._node and not one.learns), None)
        if voter and member.is_relocated(self._config):
            self._cluster.move(voter, member.peer_url(self._address))
        else:
            log.info("this host is no longer a registry member")
            member.resign(self._config)

    def expect(self, voter: str, at: str) -> None:
        """Also try a voter at the address to which it is about to move."""
        self._expected[voter] = member.client_url(at), now_s() + EXPECT_S
        self._use(known(self._config).members)

    def _use(self, urls: dict[str, str]) -> None:
        expected = (url for url, until_s in self._expected.values() if now_s() < until_s)
        self.endpoints[:] = dict.fromkeys((*nearest_first(self._config, urls), *expected))

    async def _discover_members(self) -> None:
        """Ask other hosts for etcd's members, which may all have changed while this host was offline."""
        urls = dict(known(self._config).members)
        for answer in (await self._ask_hosts()).values():
            if self._id in answer.before:
                await self._switch_registry(answer)
                return
            if answer.id == self._id:
                urls |= answer.members
        self._use(urls)

    async def _switch_registry(self, to: ThisRegistry) -> None:
        """Switch to the registry that was recovered from this host's, and delete the old one's data."""
        async with self.changing:
            if self._became_member:  # the data may belong to the new registry already
                return
            await asyncio.to_thread(member.resign, self._config)
            remember(self._config, KnownRegistry(to.id, to.members))
            self._id = to.id
            self._use(to.members)

    async def _maintain(self) -> bool:
        """Make the next change of members, unless another agent has the lock. Returns whether it did."""
        record = await self._record()
        if record.holder not in ("", self._node):
            return False
        if not (await identity.IDENTITY.lease(self._node, LOCK_S).acquire(self._agent)).ok:
            return False
        gone = identity.decode(record.value).gone
        hosts = {other.node: other.address for other in self._agent.members() if other.present}
        busy, states = await self._member_manager.step(hosts, gone)
        # Keep a host listed as gone while it is present, or it would be added again.
        for host in set(gone).difference(hosts, (state.host for state in states)):
            await self._mark(host, gone=False)
        return busy

    # --- the registry's identity --------------------------------------------------------------------------

    async def _compare(self) -> None:
        """Stop this agent if its peers use a different registry."""
        mine = identity.decode((await self._record()).value)
        answers = await self._ask_hosts()
        found = {host: one for host, one in answers.items() if one.id and one.id not in mine.before}
        if not found:
            return
        self._tries = TRIES_MAX
        for answer in found.values():
            if mine.id in answer.before:
                await self._switch_registry(answer)
                return
        odd = odd_one_out(mine.id, {host: answer.id for host, answer in found.items()})
        if odd:
            self._agent.refuse(
                Refused(
                    f"the registry of {self._node} ({place_of(self._config)}, {mine.id}) is not the one of "
                    f"{odd} ({found[odd].place}, {found[odd].id}): neither host would know the other's VEs",
                    hint=(
                        f"luc cluster invite on {odd} prints the command that joins this host to its registry"
                    ),
                )
            )

    async def _ask_returned_voters(self) -> None:
        """Follow a voter that has recovered the registry while it was unreachable.

        A witness may give the old registry a quorum again, so no failure would reveal the recovery.
        """
        voters = (known(self._config).members.keys() - {self._node}) & {*self._agent.present()}
        self._confirmed &= voters
        returned = sorted(voters - self._confirmed)
        for host, answer in (
            await call_each(self._agent, returned, SUPERVISOR, WhichRegistry, ROUND_S)
        ).items():
            if self._id in answer.before:
                path = await asyncio.to_thread(save_replaced, self._config)
                log.warning("%s has recovered the registry; the replaced records are in %s", host, path)
                await self._switch_registry(answer)
                return
            if answer.id == self._id:
                self._confirmed.add(host)

    async def _ask_hosts(self) -> dict[str, ThisRegistry]:
        """Ask a few random hosts which registry they use."""
        others = [other.node for other in self._agent.members() if other.present and other.node != self._node]
        asked = rng().sample(others, min(ASKED_MAX, len(others)))
        self._tries += bool(asked)
        return await call_each(self._agent, asked, SUPERVISOR, WhichRegistry, ASK_TIMEOUT_S)

    async def _identify(self) -> str:
        """The registry's id, which is created if it has none."""
        if not self._id:
            found = await identity.IDENTITY.update(
                self._agent, "", lambda old: old or identity.new_identity(unix_s())
            )
            assert found is not None
            self._id = found.id
        return self._id

    async def _read_identity(self) -> Record | None:
        return await identity.IDENTITY.record(self._agent)

    async def _record(self) -> Record:
        await self._identify()
        record = await self._read_identity()
        if record is None:
            raise Unreachable("the registry is being recovered", hint="try again in a few seconds")
        now = identity.decode(record.value)
        self._before = now.before
        if self._managed and self._id in now.before:
            self._id = now.id
            remember(self._config, KnownRegistry(now.id, known(self._config).members))
        return record

    # --- requests from other hosts ------------------------------------------------------------------------

    async def _describe(self, request: WhichRegistry, _sender: str) -> ThisRegistry:
        members = known(self._config).members if self._managed else {}
        if not self._id:
            await self._attempt(self._identify())
        return ThisRegistry(request.call_id, self._id, place_of(self._config), members, self._before)

    async def _keep(self, order: KeepRegistry, _sender: str) -> Keeping:
        """Become a member of the registry."""
        if not self._managed:
            raise Refused("its configuration names another registry")
        async with self.changing:
            self._became_member = True
            try:
                await asyncio.to_thread(
                    member.become, self._config, order.member, order.peers, order.authority_key
                )
            except LucError as error:
                raise OperationFailed(error.in_full) from error
            except OSError as error:
                raise OperationFailed(str(error)) from error
        return Keeping(order.call_id)
