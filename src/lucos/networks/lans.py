"""Tracks the NICs of a host's VMs: LAN attachments, DHCP addresses and traffic limits.

DHCP addresses are written into the VM's spec, so users see them and the next host lets the VM keep them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from itertools import chain

from msgspec.structs import replace

from lucos.actors import Calls, Message, Reminder, World, address
from lucos.actors.links import (
    AnnounceStations,
    Drops,
    FindDrops,
    FindLeases,
    FindStations,
    LanGuest,
    Leases,
    Rate,
    Station,
    Stations,
)
from lucos.actors.ports import HYPERVISOR, LINKS, DomainChanged, Performed, SetSpec, VmSample
from lucos.model import VmSpec
from lucos.model.vm.lan_filter import vlan_ids
from lucos.model.vm.limits import USUAL_SHARES
from lucos.networks.messages import NETWORKS, MigratedAway

LEASES_S = 10.0
# How long the kernel keeps the stations of a NIC that has migrated away, for `MigratedAway`.
LEFT_S = 60.0
TIMEOUT_S = 5.0
_COME = ("started", "arrived", "resumed")


class LeasesDue(Reminder, frozen=True):
    pass


def on_lans(spec: VmSpec) -> tuple[LanGuest, ...]:
    """The VM's NICs on LANs, in the format of the Links port."""
    return tuple(
        LanGuest(
            link.mac, spec.address_on(link), spec.lan_allow, link.extra_addresses, link.vlans, link.filter
        )
        for link in spec.links
        if link.lan
    )


def _dhcp_macs(spec: VmSpec) -> list[str]:
    """The MAC addresses of the VM's NICs that use DHCP."""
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
        self._plain: dict[str, VmSpec] = {}  # the other VMs; they count only if a VM has non-default shares
        self._incoming: dict[str, VmSpec] = {}
        self._left: dict[str, float] = {}  # by MAC, the time of expiry
        self._due = False

    def all(self, expected: Iterable[LanGuest]) -> tuple[LanGuest, ...]:
        """The LAN NICs of the VMs that are on this host, incoming or `expected`."""
        now_s = self._world.now_s()
        self._left = {mac: until_s for mac, until_s in self._left.items() if until_s > now_s}
        present = map(on_lans, (self._incoming | self._here).values())
        guests = {guest.mac: guest for guest in chain(map(LanGuest, self._left), expected, *present)}
        return tuple(guest for _, guest in sorted(guests.items()))

    def has(self, vm: str, guests: tuple[LanGuest, ...]) -> bool:
        """Whether the VM is on this host with these LAN NICs, if there are any."""
        return not guests or (vm in self._here and on_lans(self._here[vm]) == guests)

    def rates(self) -> tuple[Rate, ...]:
        """The rates of local VMs that have a limit, or of all if any VM has non-default shares."""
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

    def described(self, spec: VmSpec) -> None:
        """Take over the changed NICs, limits and rules of a local VM."""
        if spec.id in self._here or _matters(spec):
            known = self._here.get(spec.id, spec)
            self._here[spec.id] = replace(spec, leases=known.leases)
            self._poll()
            self._changed()

    def sampled(self, samples: Iterable[VmSample]) -> None:
        """Replace the set of VMs that run on this host or are incoming."""
        self._here, self._plain, self._incoming = {}, {}, {}
        for sample in samples:
            if _matters(spec := sample.spec):
                (self._incoming if sample.incoming else self._here)[spec.id] = spec
            else:
                self._plain[spec.id] = spec
        self._poll()

    def receive(self, message: Message, gone: Iterable[str]) -> None:
        """Handle a timer or a `DomainChanged`. `gone` lists the changes that remove a VM from the host."""
        if isinstance(message, LeasesDue):
            self._due = False
            self._calls.ask(LINKS, FindLeases, TIMEOUT_S, self._leased)
            self._poll()
        elif isinstance(message, DomainChanged):
            self._domain_changed(message, gone)

    def _domain_changed(self, message: DomainChanged, gone: Iterable[str]) -> None:
        vm, change, spec = message.vm, message.change, message.spec
        changed = self._incoming.pop(vm, None) is not None
        if change in gone:
            self._plain.pop(vm, None)
            if spec := self._here.pop(vm, None):
                unfiltered = (link.mac for link in spec.links if change == "left" and not link.filter)
                self._left |= dict.fromkeys(unfiltered, self._world.now_s() + LEFT_S)
                changed = True
        elif spec and _matters(spec):
            if change == "incoming":
                self._incoming[vm] = spec
            elif change != "migration-failed":
                self._here[vm] = spec
                self._poll()
            if change in ("arrived", "resumed"):
                self._announce_trunks(spec)
            changed = True
        elif spec and change in _COME:
            self._plain[vm] = spec
        if changed:
            self._changed()

    def relay(self, message: FindDrops | MigratedAway | AnnounceStations, sender: str) -> None:
        """Connect other hosts to the Links port, which is private."""
        send = self._world.send
        match message:
            case FindDrops(call_id=call_id, macs=macs):

                def dropped(answer: Drops | None) -> None:
                    if answer:
                        send(sender, Drops(call_id, answer.dropped))

                self._calls.ask(LINKS, partial(FindDrops, macs=macs), TIMEOUT_S, dropped)
            case MigratedAway(macs=macs, destination=destination):

                def found(answer: Stations | None) -> None:
                    if answer and answer.stations:
                        send(address(destination, NETWORKS), AnnounceStations(answer.stations))

                self._calls.ask(LINKS, partial(FindStations, macs=macs), TIMEOUT_S, found)
            case AnnounceStations():
                send(LINKS, message)

    def _announce_trunks(self, spec: VmSpec) -> None:
        """QEMU announces a NIC only without a tag, and switches learn for each VLAN."""
        tagged = [
            Station(nic.mac, nic.mac, vlan) for nic in spec.links for vlan in sorted(vlan_ids(nic.vlans))
        ]
        if tagged:
            self._world.send(LINKS, AnnounceStations(tuple(tagged)))

    def _poll(self) -> None:
        """Schedule the next poll of DHCP leases, if any VM uses DHCP."""
        if not self._due and any(map(_dhcp_macs, self._here.values())):
            self._due = True
            self._world.after(LEASES_S, LeasesDue())

    def _leased(self, answer: Leases | None) -> None:
        given = answer.addresses if answer else {}
        for vm, spec in self._here.items():
            known = dict(spec.leases) | {mac: given[mac] for mac in _dhcp_macs(spec) if mac in given}
            if (leases := tuple(known.items())) != spec.leases:
                write = partial(SetSpec, spec=replace(spec, leases=leases), only=("leases",))
                self._calls.ask(HYPERVISOR, write, TIMEOUT_S, partial(self._written, vm, leases))

    def _written(self, vm: str, leases: tuple[tuple[str, str], ...], done: Performed | None) -> None:
        if done and done.ok and vm in self._here:
            self._here[vm] = replace(self._here[vm], leases=leases)
            self._changed()
