"""Holds the addresses of published ports on this host, under leases in the registry.

Any host with a device on an address's subnet may take the lease. The kernel drops the address before the
lease ends, even if the agent has died, so two hosts never have it. Other hosts retry periodically, and at
once when the holder is lost.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

from lucos.actors import Calls, Message, Reminder, Timer, World, perform
from lucos.actors import address as at_node
from lucos.actors.links import FindPlace, HaveAddress, Place
from lucos.actors.ports import LINKS, REGISTRY, RegistryReply
from lucos.model.events import EventKind
from lucos.networks.messages import PORTS, AddressFree, StandBack
from lucos.overlay.members import Status
from lucos.overlay.messages import MEMBERSHIP, MembersChanged, Watch
from lucos.registry.client import TIMEOUT_S
from lucos.registry.table import Owner, Table
from lucos.resources.leases import LeaseSettings

ADDRESSES = Table("address/", bytes, owner=Owner.FLOATING_IP)
"""Prefix of the addresses' records. `ports` creates and deletes them."""
POLL_S, RETRY_S = 30.0, 0.7
# Time for another host to take an address that this host offers.
OFFER_S = 3.0
# Longer than the links port needs to probe for another machine with the address.
PLACE_S = 4.0


class AddressDue(Reminder, frozen=True):
    address: str


class FloatingIps:
    """Manages this host's floating IPs. The publisher forwards `AddressDue` and `MembersChanged` to it."""

    def __init__(self, world: World, calls: Calls, lease: LeaseSettings) -> None:
        self._world = world
        self._calls = calls
        self._lease = lease
        self._wanted: dict[str, str] = {}  # address -> VE
        self._held: set[str] = set()
        self._holders: dict[str, str] = {}  # address -> the other host that holds it
        self._gone: set[str] = set()  # hosts that have died or left
        self._timers: dict[str, Timer] = {}
        self._busy: set[str] = set()
        self._reported: dict[str, str] = {}  # address -> last reported reason for refusal
        self._watching = False
        self._others: list[str] = []
        self._back = False
        self._offered: set[str] = set()  # addresses offered to others since `StandBack`

    def want(self, addresses: Mapping[str, str]) -> None:
        """Set the addresses that some host must hold, each with its VE."""
        before, self._wanted = self._wanted, dict(addresses)
        if addresses and not self._watching:
            self._watching = True
            self._world.send(MEMBERSHIP, Watch())
        for address in sorted(before.keys() - addresses.keys()):
            self._timers.pop(address).cancel()
            self._reported.pop(address, None)
            self._holders.pop(address, None)
            self._let_go(address)
        for address in sorted(addresses.keys() - before.keys()):
            # A random delay spreads the addresses over hosts that learn of them at the same time.
            self._poll_in(address, RETRY_S * self._world.random.random())

    def receive(self, message: Message) -> bool:
        """Handle the message. Returns False if it is not for this class."""
        match message:
            case AddressDue(address=address):
                if address in self._wanted and address not in self._busy:
                    perform(self._poll(address))
            case MembersChanged():
                self._members_changed(message)
            case AddressFree(address=address):
                if address in self._wanted and not self._back:
                    self._poll_in(address, RETRY_S * self._world.random.random())
            case StandBack(back=back):
                self._back = back
                self._offered.clear()
                for address in sorted(self._held) if back else ():
                    self._poll_in(address, 0.0)
            case _:
                return False
        return True

    def _members_changed(self, message: MembersChanged) -> None:
        view = {member.node: member.present for member in message.members}
        self._others = [node for node, present in view.items() if present and node != self._world.node]
        # Membership reports a dead host outside the view only once.
        dead = self._gone | {change.node for change in message.changed if change.after is Status.DEAD}
        outside = (dead & {*self._holders.values()}) - view.keys()
        before, self._gone = self._gone, outside | {node for node, present in view.items() if not present}
        for address, holder in self._holders.items():
            if address in self._wanted and holder in self._gone - before:
                self._poll_in(address, RETRY_S * self._world.random.random())

    def _poll_in(self, address: str, delay_s: float) -> None:
        if address in self._timers:
            self._timers[address].cancel()
        self._timers[address] = self._world.after(delay_s, AddressDue(address))

    async def _poll(self, address: str) -> None:
        """Take the address if it is free, or renew its lease."""
        self._busy.add(address)
        if self._back and address in self._held and address not in self._offered:
            wait_s = await self._offer(address)
        elif await self._has_place(address):
            wait_s = await self._keep(address)
        else:
            wait_s = self._idle_interval_s()
        self._busy.discard(address)
        if address in self._wanted:
            self._poll_in(address, wait_s)
        else:
            self._let_go(address)

    async def _offer(self, address: str) -> float:
        """Release the address for another host. This host takes it back if none does."""
        self._offered.add(address)
        await self._give_up(address, tell=True)
        return OFFER_S

    async def _has_place(self, address: str) -> bool:
        if address in self._held:
            return True
        place: Place | None = await self._calls.reply(LINKS, partial(FindPlace, address=address), PLACE_S)
        return place is not None and bool(place.device) and not place.taken

    async def _keep(self, address: str) -> float:
        """Take or renew the lease and configure the address. Returns the delay until the next try."""
        asked_s, ttl_s = self._world.now_s(), self._lease.ttl_s
        lease = ADDRESSES.lease(self._world.node, ttl_s, address)
        reply: RegistryReply | None = await self._calls.reply(REGISTRY, lease.request, ttl_s / 4)
        if reply is not None and not reply.error and not reply.ok:
            self._holders[address] = reply.records[0].holder if reply.records else ""
            if address in self._held:
                self._let_go(address)
        if reply is None or not reply.ok:
            free_soon = address in self._held or self._holders.get(address) in self._gone
            return RETRY_S if free_soon else self._idle_interval_s()
        lasts_s = asked_s + self._lease.safe_s - self._world.now_s()
        have = partial(HaveAddress, address=address, lasts_s=lasts_s)
        place: Place | None = await self._calls.reply(LINKS, have, PLACE_S)
        if place is not None and (why := _why_not(place)):
            self._say(address, why)
            # If another machine has the address, other hosts would fail too, so do not notify them.
            await self._give_up(address, tell=not place.device)
            return self._idle_interval_s()
        if place is None or not place.ours:  # so slow that the lease may have expired
            self._held.discard(address)
            return RETRY_S
        if address not in self._held:
            self._held.add(address)
            self._holders.pop(address, None)
            self._reported.pop(address, None)
            if ve := self._wanted.get(address):  # else it was unpublished; `_poll` drops it
                text = f"{self._world.node} has {address} now, at which {ve} publishes"
                self._world.emit(EventKind.ADDRESS_HELD, self._world.node, text)
        return ttl_s / 4

    def _say(self, address: str, why: str) -> None:
        if self._reported.get(address) != why:
            self._reported[address] = why
            text = f"{self._world.node} cannot have {address} for {self._wanted.get(address)}: {why}"
            self._world.emit(EventKind.ADDRESS_REFUSED, self._world.node, text)

    def _let_go(self, address: str) -> None:
        self._held.discard(address)
        self._world.send(LINKS, HaveAddress(self._calls.number(), address, 0.0))

    async def _give_up(self, address: str, *, tell: bool) -> None:
        """Release the address. With `tell`, another host takes it at once."""
        self._let_go(address)
        lease = ADDRESSES.lease(self._world.node, 0.0, address)
        await self._calls.reply(REGISTRY, lease.request, TIMEOUT_S)
        for node in self._others if tell else ():
            self._world.send(at_node(node, PORTS), AddressFree(address))

    def _idle_interval_s(self) -> float:
        return POLL_S * (0.5 + self._world.random.random())


def _why_not(place: Place) -> str:
    return place.error or place.taken or ("" if place.device else "no interface is on its subnet any more")
