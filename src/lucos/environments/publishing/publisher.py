"""The publisher of one host: makes its networks tracker accept connections to published ports.

It reads the record of all published ports when it starts, when it hears of a change, and from time to time.
A port at which a program of this host listens stays with that program.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from lucos.actors import Actor, Calls, Message, Reminder, Timer, World, perform
from lucos.actors.links import FindListeners, FindPlace, KnowNames, Listeners, Place
from lucos.actors.ports import LINKS
from lucos.common.errors import LucError
from lucos.environments.messages import LookAgain
from lucos.environments.publishing.floating_ips import PLACE_S, FloatingIps
from lucos.environments.publishing.ports import (
    NUMBERS,
    PROGRAMS_S,
    PUBLISHED,
    Numbers,
    Published,
    with_numbers,
)
from lucos.model.events import EventKind
from lucos.model.ve.network import TCP, UDP, Protocol, port_name
from lucos.networks.messages import NETWORKS, NeedNumber, TakePorts
from lucos.registry.client import read_each, read_keys
from lucos.registry.encoding import failure, record_of
from lucos.resources.leases import LeaseSettings

# Periodic reads cover hosts that miss the notice of a change.
POLL_S, RETRY_S = 60.0, 3.0


class _PollDue(Reminder, frozen=True):
    pass


class Publisher(Actor):
    def __init__(self, world: World, lease: LeaseSettings, *, witness: bool = False) -> None:
        super().__init__(world)
        self._witness = witness
        self._calls = Calls(world)
        self._holding = FloatingIps(world, self._calls, lease)
        self._version = 0
        self._polling = self._again = self._counting = False
        self._timer: Timer | None = None
        self._reported: dict[Protocol, dict[int, str]] = {}  # port -> local program that occupies it
        self._names: dict[str, str] = {}  # VM name -> address
        perform(self._poll())

    def receive(self, message: Message, sender: str) -> None:
        if self._calls.settle(message) or self._holding.receive(message):
            return
        match message:
            case _PollDue() | LookAgain():
                perform(self._poll())
            case NeedNumber(numbers=numbers) if not self._counting:
                perform(self._count(numbers))
            case FindListeners():
                perform(self._answer(message, sender))
            case FindPlace():
                perform(self._answer_place(message, sender))
            case _:
                pass

    async def _poll(self) -> None:
        """Read what is published, if that has changed."""
        self._again = True
        if self._polling:
            return
        self._polling, wait_s, done = True, POLL_S, False
        while self._again:
            self._again = False
            reply = await read_keys(self._calls, PUBLISHED.prefix)
            record = record_of(reply, PUBLISHED.prefix)
            version = record.version if record else 0
            done = not failure(reply) and (version == self._version or await self._follow())
            self._version = version if done else self._version
            wait_s = POLL_S * (0.5 + self.world.random.random()) if done else RETRY_S
        self._polling = False
        if done and self._version:  # every time, as other programs also write the hosts file
            self.world.send(LINKS, KnowNames(self._names))
        if self._timer:
            self._timer.cancel()
        self._timer = self.world.after(wait_s, _PollDue())

    async def _follow(self) -> bool:
        """Pass the recorded ports to the networks tracker. Returns False if the read fails."""
        replies = await read_each(self._calls, (PUBLISHED.prefix, NUMBERS.prefix))
        if any(failure(reply) for reply in replies.values()):
            return False
        published = record_of(replies[PUBLISHED.prefix], PUBLISHED.prefix)
        record = PUBLISHED.value(published) if published else Published()
        counted = record_of(replies[NUMBERS.prefix], NUMBERS.prefix)
        numbers = NUMBERS.value(counted).hosts.get(self.world.node, ()) if counted else ()
        tcp, udp = await self._left_to_programs(record, TCP), await self._left_to_programs(record, UDP)
        free = {port: entrance for port, entrance in record.ports.items() if port not in tcp}
        taken = {f":{port}" for port in udp}
        free_udp = {place: entrance for place, entrance in record.udp.items() if place not in taken}
        self.world.send(NETWORKS, TakePorts(numbers, free, record.at, free_udp))
        self._names = record.names
        if not self._witness:
            self._holding.want(record.addresses)
        return True

    async def _left_to_programs(self, record: Published, protocol: Protocol) -> Collection[int]:
        """The published ports on which a local program listens. Emits one event for each conflict."""
        ports = record.everywhere(protocol)
        programs = await self._programs(tuple(ports), protocol) if ports else {}
        for port, program in programs.items() - self._reported.get(protocol, {}).items():
            name = port_name(port, protocol)
            text = f"port {name} stays with {program}; {ports[port].ve} publishes it on other hosts only"
            self.world.emit(EventKind.PORT_TAKEN, self.world.node, text)
        self._reported[protocol] = programs
        return programs

    async def _count(self, numbers: tuple[int, ...]) -> None:
        """Allocate one more number to this host, which now has `numbers`."""

        def counted(before: Numbers | None) -> Numbers:
            known = before or Numbers()
            # Other numbers on record mean that the request is out of date.
            asked = known.hosts.get(self.world.node, ()) == numbers
            return with_numbers(known, [self.world.node]) if asked else known

        self._counting, done = True, False
        with suppress(LucError):
            await NUMBERS.update(self._calls, "", counted)
            done = await self._follow()
        self._counting = False
        if not done:  # random delay: other hosts may be writing too
            self.world.after(RETRY_S * self.world.random.random(), NeedNumber(numbers))

    async def _programs(self, ports: tuple[int, ...], protocol: Protocol) -> dict[int, str]:
        listeners = partial(FindListeners, ports=ports, protocol=protocol)
        found: Listeners | None = await self._calls.reply(LINKS, listeners, PROGRAMS_S)
        return found.programs if found else {}

    async def _answer(self, request: FindListeners, sender: str) -> None:
        programs = await self._programs(request.ports, request.protocol)
        self.world.send(sender, Listeners(request.call_id, programs))

    async def _answer_place(self, request: FindPlace, sender: str) -> None:
        find = partial(FindPlace, address=request.address, ask=request.ask)
        place: Place | None = await self._calls.reply(LINKS, find, PLACE_S)
        if place is not None:
            self.world.send(sender, replace(place, call_id=request.call_id))
