"""What schedulers say between simulated nodes is passed by reference: here it goes through the real codec."""

from __future__ import annotations

from math import inf

import pytest
from msgspec.structs import replace

from lucos.actors import Message, decode_frame, encode_frame, node_of
from lucos.model import Instance, Node, Resources, VmSpec, VmState
from lucos.resources.messages import Snapshot, VmView
from lucos.resources.schedulers.dvms import DvmsSettings
from lucos.resources.schedulers.strategies import STRATEGIES, SchedulerSettings
from lucos.simulator import SimulatedCluster

SCHEDULERS = [SchedulerSettings(name) for name in STRATEGIES]
SCHEDULERS.append(SchedulerSettings(dvms=DvmsSettings(variant="ring")))


@pytest.mark.parametrize("scheduler", SCHEDULERS, ids=[*STRATEGIES, "locality"])
def test_every_message_survives_the_wire(scheduler: SchedulerSettings) -> None:
    luc = SimulatedCluster.small(1, 6, sites=2, scheduler=scheduler)
    kinds: set[str] = set()

    def carry(_now_s: float, to: str, sender: str, message: Message) -> None:
        if node_of(to) != node_of(sender):
            kinds.add(type(message).__name__)
            assert decode_frame(encode_frame(to, sender, message)) == (to, sender, message)

    luc.simulation.observers.append(carry)
    luc.settle()
    for i in range(12):
        luc.boot(f"ve.vm{i}", f"h{1 + i % 3}", 20.0)
    luc.simulation.run(luc.simulation.now_s + 30.0)
    for i in range(0, 12, 3):
        luc.fleet.set_demand(f"ve.vm{i}", 90.0)
    luc.simulation.run(luc.simulation.now_s + 60.0)
    assert luc.simulation.failures == []
    assert {"SwimPing", "SwimAck"} < kinds


def test_two_messages_never_share_a_name() -> None:
    with pytest.raises(TypeError, match=r"both call a message Visit"):
        type(Message)("Visit", (Message,), {"__module__": "elsewhere"}, frozen=True)


def test_what_hosts_say_of_disks_survives_the_wire_and_is_left_out_while_unknown() -> None:
    def snapshot(node: Node, vm: Instance) -> Snapshot:
        return Snapshot(1, node, (VmView(vm, 0.0, "idle"),), Resources(), 0, "")

    node, vm = (
        Node("h1", Resources()),
        Instance(VmSpec("a.b", "a", "mini"), "h1", VmState.RUNNING, Resources()),
    )
    known = snapshot(replace(node, drive_mib=0), replace(vm, disk_mib=1 << 20, anchored=True))
    assert decode_frame(encode_frame("h2/host", "h1/host", known))[2] == known
    frame = encode_frame("h2/host", "h1/host", snapshot(node, vm))
    assert not any(field in frame for field in (b"drive_mib", b"disk_mib", b"anchored"))
    assert decode_frame(frame)[2].node.drive_room_mib == inf
