"""Forwarding entries that the previous agent left in the kernel.

A new agent learns from other agents where VMs are, and some of these may be stopped, too. So it keeps each
entry until a host reports something newer.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from lucos.actors import Calls
from lucos.actors.links import FindNeighbours, Neighbour, Neighbours
from lucos.actors.ports import LINKS
from lucos.model import Interface
from lucos.networks.vm_locations import VmLocations

TIMEOUT_S = 15.0


class Inherited:
    def __init__(self, locations: VmLocations) -> None:
        self._locations = locations
        self._entries: dict[int, tuple[Neighbour, ...]] = {}  # by network
        self._excluded: set[str] = set()

    async def keep(
        self, calls: Calls, for_s: float, changed: Callable[[], None], then: Callable[[], None]
    ) -> None:
        """Read the entries and call `then`. Drop those that are left after `for_s`."""
        found: Neighbours | None = await calls.reply(LINKS, FindNeighbours, TIMEOUT_S)
        self._entries = dict(found.by_network) if found else {}
        self.exclude(self._excluded)
        for network in [*self._entries]:  # a VM may have arrived meanwhile
            self.replace(network, "", (link for _, link in self._locations.places(network)))
        then()
        if self._entries:
            changed()
            await calls.pause(for_s)
            self._entries = {}
            changed()

    def exclude(self, hosts: Iterable[str]) -> None:
        """Inherit no entries that point to these addresses."""
        self._excluded = {*hosts}
        for host in self._excluded & self.hosts():
            for network in [*self._entries]:
                self.replace(network, host, ())

    def of(self, network: int) -> tuple[Neighbour, ...]:
        return self._entries.get(network, ())

    def hosts(self) -> set[str]:
        """The addresses to which entries point."""
        return {entry.host for entries in self._entries.values() for entry in entries}

    def replace(self, network: int, host: str, interfaces: Iterable[Interface]) -> bool:
        """Drop the entries of `host` (an address) and of these VMs. Return whether the network had any."""
        before = self._entries.pop(network, ())
        macs = {link.card_mac for link in interfaces} if before else ()
        if left := tuple(entry for entry in before if entry.host != host and entry.mac not in macs):
            self._entries[network] = left
        return bool(before)
