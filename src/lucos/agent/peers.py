"""The daemon's view of other hosts, which it reads from the membership and network trackers."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial

from lucos.actors import World
from lucos.cluster.disk_service import STORAGE_TAG, storage_address
from lucos.cluster.etcd.releases import ETCD_TAG, installed_release
from lucos.cluster.key_exchange import KeyExchange
from lucos.control.agent import AgentContext
from lucos.control.calls import try_call
from lucos.control.queries.trackers import LOOKUP_S, member_of
from lucos.model.host_port import at_port
from lucos.networks.tracker import Networks
from lucos.networks.underlay import MTU_TAG, MTU_USUAL
from lucos.overlay import MEMBERSHIP, Lookup, Member, Membership, MembershipSettings
from lucos.overlay.members import WITNESS_TAG
from lucos.sites.split.services import seeds_of
from lucos.volumes.manager import VOLUMES_FORMAT, VOLUMES_TAG

FIND_TIMEOUT_S = 3.0


class Peers:
    """Creates both trackers, so it knows their latest instances. Before that, the view is empty."""

    def __init__(self, agent: AgentContext) -> None:
        self._agent = agent
        self._membership: Membership | None = None
        self._networks: Networks | None = None

    def make_membership(self, world: World, encryption: KeyExchange) -> Membership:
        config = self._agent.config
        me = config.agent
        mtu = encryption.link_mtu()
        tags = {VOLUMES_TAG: VOLUMES_FORMAT} | ({} if mtu == MTU_USUAL else {MTU_TAG: str(mtu)})
        if config.registry.managed and (etcd := installed_release()):
            tags[ETCD_TAG] = etcd
        tags |= encryption.keys.me.tags
        if me.witness:
            tags[WITNESS_TAG] = "1"
        if storage := config.images.address:
            tags[STORAGE_TAG] = storage
        member = Member(me.node, me.listen, me.transport_port, me.membership_port, me.site, tags=tags)
        seeds = tuple(seed.replace("[", "").replace("]", "") for seed in seeds_of(config))
        settings = config.scheduler.membership(MembershipSettings())
        self._membership = Membership(world, settings, member, seeds)
        return self._membership

    def make_networks(self, world: World) -> Networks:
        self._networks = Networks(world)
        return self._networks

    def members(self) -> list[Member]:
        return list(self._membership.members.values()) if self._membership else []

    @property
    def whole(self) -> bool:
        return self._membership is None or self._membership.whole

    def partners(self) -> list[Member]:
        """The hosts that the frames of VMs may go to: those in the view, and those that share a network."""
        met = self._networks.partners() if self._networks else ()
        return [*{member.node: member for member in (*met, *self.members())}.values()]

    def _member(self, node: str) -> Member | None:
        return self._membership.resolve(node) if self._membership else None

    async def find(self, node: str) -> None:
        """Look up a host outside the view, so that `resolve` finds it afterwards."""
        await try_call(self._agent, MEMBERSHIP, partial(Lookup, key=node), FIND_TIMEOUT_S)

    def resolve(self, node: str) -> str | None:
        member = self._member(node)
        return at_port(member.address, member.transport_port) if member else None

    def resolve_datagram(self, node: str) -> tuple[str, int] | None:
        member = self._member(node)
        return (member.address, member.membership_port) if member else None

    def locate(self, node: str) -> str:
        """A host's storage address; see `Disks.locate`. Call from a worker thread."""
        found = asyncio.run_coroutine_threadsafe(member_of(self._agent, node), self._agent.runtime.loop)
        with suppress(TimeoutError):  # the agent stops
            if member := found.result(2 * LOOKUP_S):
                return storage_address(member)
        return ""
