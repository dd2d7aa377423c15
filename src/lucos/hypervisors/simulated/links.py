"""The Links port of a simulated host. It only remembers the networks and addresses that were requested."""

from __future__ import annotations

from lucos.actors import Actor, Message, World
from lucos.actors.links import (
    Arrange,
    Arranged,
    Check,
    Checked,
    Drops,
    FindDrops,
    FindLeases,
    FindListeners,
    FindNeighbours,
    FindPlace,
    FindStations,
    HaveAddress,
    Leases,
    Listeners,
    Neighbours,
    Place,
    Segment,
    Stations,
)
from lucos.common.errors import OperationFailed
from lucos.model import VmSpec


class HostNetworks:
    """The network state of all hosts, by host. It outlives the agents, as the kernel's does."""

    def __init__(self) -> None:
        self.segments: dict[str, tuple[Segment, ...]] = {}
        self.lan_macs: dict[str, set[str]] = {}
        self.addresses: dict[str, dict[str, float]] = {}  # published address -> host -> expiry

    def clear(self, host: str) -> None:
        self.segments.pop(host, None)
        self.lan_macs.pop(host, None)

    def check_nics(self, host: str, spec: VmSpec) -> None:
        """Raise `OperationFailed` if the host lacks a network or a LAN port of the VM."""
        if spec.interface and all(it.network != spec.interface.network for it in self.segments.get(host, ())):
            raise OperationFailed(f"{host} lacks the network of {spec.id}")
        for link in spec.links:
            if link.lan and link.mac not in self.lan_macs.get(host, ()):
                raise OperationFailed(f"{host} lacks the port of {spec.id} on the LAN {link.lan}")


class SimulatedLinks(Actor):
    """All hosts are on the subnet of every address."""

    def __init__(self, world: World, networks: HostNetworks) -> None:
        super().__init__(world)
        self._segments = networks.segments
        self._lan_macs = networks.lan_macs
        self._addresses = networks.addresses

    def receive(self, message: Message, sender: str) -> None:
        if isinstance(message, Arrange):
            self._segments[self.world.node] = message.segments
            self._lan_macs[self.world.node] = {guest.mac for guest in message.lan_guests}
            self.world.send(sender, Arranged(message.call_id))
        elif isinstance(message, FindNeighbours):
            found = {each.network: each.neighbours for each in self._segments.get(self.world.node, ())}
            self.world.send(sender, Neighbours(message.call_id, found))
        elif isinstance(message, FindLeases):
            self.world.send(sender, Leases(message.call_id, {}))
        elif isinstance(message, FindDrops):
            self.world.send(sender, Drops(message.call_id))
        elif isinstance(message, FindStations):
            self.world.send(sender, Stations(message.call_id))
        elif isinstance(message, FindListeners):
            self.world.send(sender, Listeners(message.call_id, {}))
        elif isinstance(message, Check):
            self.world.send(sender, Checked(message.call_id, True))
        elif isinstance(message, FindPlace):
            taken = self._others(message.address) if message.ask else ""
            ours = self.world.node in self._holders(message.address)
            self.world.send(sender, Place(message.call_id, "eth0", ours, taken))
        elif isinstance(message, HaveAddress):
            self.world.send(sender, self._have(message))

    def _have(self, request: HaveAddress) -> Place:
        here, holders = self.world.node, self._addresses.setdefault(request.address, {})
        if not request.lasts_s:
            holders.pop(here, None)
        elif here not in self._holders(request.address) and (taken := self._others(request.address)):
            return Place(request.call_id, "eth0", taken=taken)
        else:
            holders[here] = self.world.now_s() + request.lasts_s
        return Place(request.call_id, "eth0", bool(request.lasts_s))

    def _holders(self, address: str) -> list[str]:
        return [n for n, until_s in self._addresses.get(address, {}).items() if until_s > self.world.now_s()]

    def _others(self, address: str) -> str:
        return next((node for node in self._holders(address) if node != self.world.node), "")
