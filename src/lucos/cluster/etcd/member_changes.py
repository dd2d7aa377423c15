"""Adds and removes members of the registry, a step at a time. Only the agent with the lock does this."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from functools import partial
from ssl import SSLContext

from lucos.actors import Answer, Ask, Fallible, address
from lucos.actors.real.etcd.client import EtcdFailed
from lucos.actors.real.etcd.cluster import EtcdCluster
from lucos.cluster.etcd.defragmentation import Note, Upkeep
from lucos.cluster.etcd.member import authority_key, client_url, peer_url, tls
from lucos.cluster.etcd.releases import releases_of, too_old
from lucos.cluster.etcd.survey import MemberState, survey
from lucos.cluster.member_plan import Do, MemberChange, next_step
from lucos.common import clock
from lucos.common.errors import LucError
from lucos.control.agent import AgentContext
from lucos.control.calls import call
from lucos.control.config import AgentConfig
from lucos.model.events import EventKind
from lucos.networks.encryption import RELAY_TAG

# A member that does not answer within this time counts as down.
STATUS_TIMEOUT_S = 2.0
START_TIMEOUT_S = 60.0
POLL_S = 0.3
# The time for a learner to catch up, and how long a host that failed is not tried again.
LEARN_S = 120.0
UNABLE_S = 900.0

log = logging.getLogger("lucos.registry")

SUPERVISOR = "registry-keeper"


class WhichRegistry(Ask["ThisRegistry"], frozen=True):
    """Ask another host which registry it uses."""


class ThisRegistry(Answer, frozen=True):
    """Identifies the registry that a host uses. `id` is "" until the host knows it.

    `members` has a managed registry's URLs by host. `before` has the ids of the registries that it was
    recovered from.
    """

    id: str
    place: str = ""
    members: dict[str, str] = {}
    before: tuple[str, ...] = ()


class KeepRegistry(Ask["Keeping"], frozen=True):
    """Ask a host to start its etcd member, which has the id `member`.

    `peers` has the URLs of all members by host. `authority_key` is the CA key, needed to admit new hosts.
    A witness gets no key.
    """

    member: int
    peers: dict[str, str]
    authority_key: bytes


class Keeping(Fallible, frozen=True):
    pass


class MemberManager:
    def __init__(self, agent: AgentContext, endpoints: list[str], tls: SSLContext, note: Note) -> None:
        self._agent = agent
        self._config = agent.config
        self._cluster = EtcdCluster(endpoints, tls, STATUS_TIMEOUT_S)
        self._note = note
        self._upkeep = Upkeep(self._cluster, note)
        self._unable_until_s: dict[str, float] = {}
        self._learns_since_s: dict[int, float] = {}

    async def step(self, hosts: Mapping[str, str], gone: tuple[str, ...]) -> tuple[bool, list[MemberState]]:
        """Make the next change, if any. Returns whether one was made, and the members' states before it.

        `hosts` has the addresses of the present hosts. Raises `EtcdFailed`.
        """
        peers = {peer_url(at): host for host, at in hosts.items()}
        states = await asyncio.to_thread(survey, self._cluster, peers)
        now_s = clock.now_s()
        old = too_old(releases_of(self._agent.members()), [s.host for s in states if s.member.name])
        able = {host for host in hosts if host not in old and self._unable_until_s.get(host, 0.0) < now_s}
        # With a member behind NAT, the loss of its relay could take two members at once.
        able -= {member.node for member in self._agent.members() if RELAY_TAG in member.tags}
        sites = {member.node: member.site for member in self._agent.members()}
        # A host whose address changed deletes its member's data. Remove that member, so it can be added
        # again.
        moved = [
            state.host
            for state in states
            if state.host in hosts and not state.seat.answers
            if peer_url(hosts[state.host]) not in state.member.peer_urls
        ]
        plan = partial(next_step, able, [state.seat for state in states], (*gone, *moved), sites)
        witnesses = {member.node for member in self._agent.members() if member.witness}
        if step := plan(witnesses):  # gossip may lack the witness, so the roster confirms each change
            witnesses |= await self._agent.roster.witnesses()
            step = plan(witnesses)
        if step is None or step.do is Do.START:
            self._watch_learner(states, now_s)
        if step is None:
            await asyncio.to_thread(self._upkeep.tidy, states)
            return False, states
        log.info("%s %s: members are %s", step.do, step.host, [state.seat for state in states])
        return await self._carry_out(step, states, hosts, step.host in witnesses), states

    async def relieve(self) -> None:
        """Free space in a full registry that refuses writes, if this host's member is the leader."""
        own = client_url(self._config.agent.listen)
        await asyncio.to_thread(self._upkeep.relieve, own)

    async def _carry_out(
        self, step: MemberChange, states: list[MemberState], hosts: Mapping[str, str], witness: bool
    ) -> bool:
        host = step.host
        if step.do is Do.ADD:
            await asyncio.to_thread(self._cluster.add, peer_url(hosts[host]))
            return True
        member = next(state.member for state in states if state.host == host)
        match step.do:
            case Do.START:
                peers = {state.host: state.member.peer_urls[0] for state in states}
                await self._start(host, member.id, peers, witness)
            case Do.PROMOTE:
                try:
                    await asyncio.to_thread(self._cluster.promote, member.id)
                except EtcdFailed as error:
                    log.info("the learner %s has not caught up yet: %s", host, error)
                    self._watch_learner(states, clock.now_s(), refused=True)
                    return False
                self._note(EventKind.REGISTRY_JOINED, f"{host} is now a registry voter")
            case Do.REMOVE:
                await asyncio.to_thread(self._cluster.remove, member.id)
                self._note(EventKind.REGISTRY_LEFT, f"{host} is no longer a registry member")
        return True

    async def _start(self, host: str, member: int, peers: dict[str, str], witness: bool) -> None:
        key = authority_key(self._config)
        secret = key.read_bytes() if key.exists() and not witness else b""
        order = partial(KeepRegistry, member=member, peers=peers, authority_key=secret)
        asking = asyncio.create_task(call(self._agent, address(host, SUPERVISOR), order, START_TIMEOUT_S))
        try:
            # Other changes wait for this one, so stop waiting for a host that is gone.
            while not asking.done():
                if host not in self._agent.present():
                    return
                await asyncio.wait([asking], timeout=POLL_S)
            asking.result()
        except LucError as error:
            self._give_up(host, error.message)
        finally:
            asking.cancel()

    def _watch_learner(self, states: list[MemberState], now_s: float, *, refused: bool = False) -> None:
        """Give up a learner that stays unreachable, or whose promotion etcd has `refused`, for `LEARN_S`."""
        learners = {
            state.member.id: state
            for state in states
            if state.member.learns and (refused or not state.seat.answers)
        }
        self._learns_since_s = {one: self._learns_since_s.get(one, now_s) for one in learners}
        for one, since_s in self._learns_since_s.items():
            host, error = learners[one].host, learners[one].error
            if now_s - since_s > LEARN_S and self._unable_until_s.get(host, 0.0) < now_s:
                why = error or "its etcd member does not catch up"
                self._give_up(host, f"{why}; journalctl -u luc-registry there says more")

    def _give_up(self, host: str, why: str) -> None:
        self._unable_until_s[host] = clock.now_s() + UNABLE_S
        self._note(EventKind.REGISTRY_REFUSED, f"{host} cannot be a registry member: {why}")


def step_down(config: AgentConfig) -> None:
    """If the local member leads, make another voter the leader; blocks. Raises `EtcdFailed`.

    A witness calls this: every write passes through the leader, and a witness may be slow.
    """
    url = client_url(config.agent.listen)
    cluster = EtcdCluster([url], tls(config), STATUS_TIMEOUT_S)
    if not (own := cluster.status(url)).leads:
        return
    for state in survey(cluster, {}):
        other = state.status
        follows = other and other.leader == own.leader and not (other.leads or other.learns)
        # etcd takes no writes until the successor has caught up.
        if other and follows and other.header.revision >= own.header.revision:
            cluster.move_leader(url, state.member.id)
            return
