"""A small simulated cluster whose VMs have networks, and each host's expected final state."""

from __future__ import annotations

from lucos.actors import address
from lucos.actors.links import Neighbour, Segment
from lucos.model import AnyAction, Boot, Interface, Kill, Migrate, Resources, VmSpec, VmState
from lucos.resources.messages import HOST, Execute, Executed
from lucos.simulator import SimulatedCluster
from support.asking import Client


def spec(vm: str, number: int) -> VmSpec:
    """`ve.name` in the network `number`; VMs of different VEs may have the same address."""
    last = 2 + int(vm[-1])
    link = Interface(number, f"02:00:00:{number:02x}:00:{last:02x}", (f"10.1.0.{last}/24",))
    return VmSpec(vm, vm.partition(".")[0], "mini", interface=link, fresh=True)


class Story:
    """Hosts h1.. on two sites, 20 ms apart. A `crowd` is larger than any host's view."""

    def __init__(self, nodes: int = 3, seed: int = 1, *, crowd: bool = False, sites: int = 2, **more) -> None:
        overlay = "oracle" if crowd else "full"
        room = Resources(800.0, 4096.0)
        self.luc = SimulatedCluster.small(seed, nodes, sites=sites, capacity=room, overlay=overlay, **more)
        if crowd:
            self.pass_time(5.0)
        else:
            self.luc.settle()
        self.client = Client(self.luc)
        self.specs: dict[str, VmSpec] = {}

    def tell(self, node: str, action: AnyAction) -> int:
        order = self.specs.get(action.vm)
        return self.client.tell(node, address(node, HOST), lambda c: Execute(c, action, "asked", order))

    def order(self, node: str, action: AnyAction) -> None:
        answer = self.client.wait(self.tell(node, action))
        assert isinstance(answer, Executed)
        assert answer.ok, answer.error

    def boot(self, vm: str, node: str, number: int = 1) -> None:
        self.specs[vm] = spec(vm, number)
        self.order(node, Boot(vm, node))

    def kill(self, vm: str) -> None:
        (node,) = self.luc.fleet.running()[vm]
        self.order(node, Kill(vm, node))

    def move(self, vm: str, destination: str) -> None:
        (node,) = self.luc.fleet.running()[vm]
        self.order(node, Migrate(vm, node, destination))

    def pass_time(self, seconds: float) -> None:
        self.luc.simulation.run(self.luc.simulation.now_s + seconds)

    def neighbours(self, node: str, number: int = 1) -> dict[str, str]:
        """Where the host forwards to, by the last part of the address."""
        segments = {segment.network: segment for segment in self.luc.segments.get(node, ())}
        return {n.addresses[0].rpartition(".")[2]: n.host for n in segments[number].neighbours}

    def wanted(self, node: str) -> tuple[Segment, ...]:
        """What follows from where VMs really run."""
        fleet = self.luc.fleet
        places = [
            (vm.spec.interface, host.name)
            for host in fleet.hosts
            if host.up
            for vm in host.domains.values()
            if vm.spec.interface and vm.state in (VmState.RUNNING, VmState.PAUSED)
        ]
        numbers = {link.network: link.mtu for link, host in places if host == node}
        return tuple(
            Segment(
                number,
                mtu,
                guests={
                    link.mac: (link.addresses[0], vm.partition(".")[2])
                    for vm, spec in self.specs.items()
                    if (link := spec.interface) and link.network == number and (link, node) in places
                },
                own={
                    link.mac: link.addresses
                    for link, host in places
                    if (link.network, host) == (number, node)
                },
                neighbours=tuple(
                    Neighbour(link.mac, (link.addresses[0].partition("/")[0],), host)
                    for link, host in sorted(places, key=lambda place: place[0].mac)
                    if link.network == number and host != node
                ),
            )
            for number, mtu in sorted(numbers.items())
        )

    def assert_exact(self) -> None:
        for node in self.luc.names:
            if self.luc.simulation.nodes[node].up:
                assert self.luc.segments.get(node, ()) == self.wanted(node), node
        assert not self.luc.simulation.failures
