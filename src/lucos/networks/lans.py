"""The cards of a host's VMs: those on LANs, the addresses that DHCP gave them, and limits of their traffic.

What DHCP gives is written into the VM's own record: people see it, and the next host lets the VM keep it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from itertools import chain

import msgspec

from lucos.actors import Calls, Message, Reminder, World
from lucos.actors.links import FindLeases, LanGuest, Leases, Rate
from lucos.actors.ports import HYPERVISOR, LINKS, DomainChanged, Performed, SetSpec
from lucos.model import VmSpec
from lucos.model.limits import USUAL_SHARES

LEASES_S = 10.0
# For a VM to begin to come after its host was told of it.
EXPECTED_S = 60.0
TIMEOUT_S = 5.0
_COME = ("started", "arrived", "resumed")


class LeasesDue(Reminder, frozen=True):
    pass


def on_lans(spec: VmSpec) -> tuple[LanGuest, ...]:
    """How its host knows the cards that a VM has on LANs."""
    return tuple(LanGuest(link.mac, spec.address_on(link), spec.lan_allow) for link in spec.links if link.lan)


def _asking(spec: VmSpec) -> list[str]:
    """The MAC addresses of its cards that ask DHCP."""
    return [link.mac for link in spec.links if link.lan and not link.address]


def _matters(spec: VmSpec) -> bool:
    return bool(spec.links or spec.limits.network_mbps or spec.limits.network_shares != USUAL_SHARES)


class LanGuests:
    """`changed` is called when `all` or `rates` may have changed. The owner passes messages to `receive`."""

    def __init__(self, world: World, calls: Calls, changed: Callable[[], None]) -> None:
        self._world = world
        self._calls = calls
        self._changed = changed
        self._here: dict[str, VmSpec] = {}
        self._plain: dict[str, VmSpec] = {}  # the others, which only count beside VMs with other shares
        self._expected: dict[LanGuest, float] = {}  # until when
        self._due = False

    def all(self) -> tuple[LanGuest, ...]:
        """Those that are here or will be."""
        now_s = self._world.now_s()
        self._expected = {guest: until_s for guest, until_s in self._expected.items() if until_s > now_s}
        here = {guest.mac: guest for guest in chain(self._expected, *map(on_lans, self._here.values()))}
        return tuple(guest for _, guest in sorted(here.items()))

    def rates(self) -> tuple[Rate, ...]:
        """Of the VMs here that have a limit; of all, if any has other shares than the usual ones."""
        shared = any(spec.limits.network_shares != USUAL_SHARES for spec in self._here.values())
        return tuple(
            Rate(
                spec.limits.network_mbps,
                spec.interface.mac if spec.interface else "",
                tuple(link.mac for link in spec.links),
                spec.limits.network_shares if shared else 0,
            )
            for _, spec in sorted((self._plain | self._here if shared else self._here).items())
            if (shared or spec.limits.network_mbps) and (spec.interface or spec.links)
        )

    def expect(self, guests: Iterable[LanGuest]) -> None:
        """The cards of a VM that is about to come."""
        self._expected |= dict.fromkeys(guests, self._world.now_s() + EXPECTED_S)

    def described(self, spec: VmSpec) -> None:
        """A VM here may have other limits and rules."""
        if spec.id in self._here or _matters(spec):
            known = self._here.get(spec.id, spec)
            self._here[spec.id] = msgspec.structs.replace(known, limits=spec.limits, lan_allow=spec.lan_allow)
            self._changed()

    def sampled(self, here: Iterable[VmSpec]) -> None:
        """These VMs run here, and no others."""
        self._here, self._plain = {}, {}
        for spec in here:
            (self._here if _matters(spec) else self._plain)[spec.id] = spec
        self._look()

    def receive(self, message: Message, gone: Iterable[str]) -> None:
        """`gone` are the changes after which a VM is not here any more."""
        if isinstance(message, LeasesDue):
            self._due = False
            self._calls.ask(LINKS, FindLeases, TIMEOUT_S, self._leased)
            self._look()
        elif isinstance(message, DomainChanged) and message.change in gone:
            self._plain.pop(message.vm, None)
            if self._here.pop(message.vm, None):
                self._changed()
        elif isinstance(message, DomainChanged) and message.spec and _matters(message.spec):
            if message.change == "incoming":
                self.expect(on_lans(message.spec))
            elif message.change != "migration-failed":
                self._here[message.vm] = message.spec
                self._look()
            self._changed()
        elif isinstance(message, DomainChanged) and message.spec and message.change in _COME:
            self._plain[message.vm] = message.spec

    def _look(self) -> None:
        """Ask from time to time while there are VMs that DHCP may give another address."""
        if not self._due and any(map(_asking, self._here.values())):
            self._due = True
            self._world.after(LEASES_S, LeasesDue())

    def _leased(self, answer: Leases | None) -> None:
        given = answer.addresses if answer else {}
        for vm, spec in self._here.items():
            known = dict(spec.leases) | {mac: given[mac] for mac in _asking(spec) if mac in given}
            if (leases := tuple(known.items())) != spec.leases:
                write = partial(SetSpec, spec=msgspec.structs.replace(spec, leases=leases), only=("leases",))
                self._calls.ask(HYPERVISOR, write, TIMEOUT_S, partial(self._written, vm, leases))

    def _written(self, vm: str, leases: tuple[tuple[str, str], ...], done: Performed | None) -> None:
        if done and done.ok and vm in self._here:
            self._here[vm] = msgspec.structs.replace(self._here[vm], leases=leases)
            self._changed()
