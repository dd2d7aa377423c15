"""Hosts that already have work: VMs of ours get what others leave, and make room when these want more."""

from __future__ import annotations

import pytest
from host_stories import Story

from lucos.actors.ports import Sampled, VmSample
from lucos.model import Boot, Node, Resources, VmSpec, VmState
from lucos.resources.load.unmanaged import Others


def database(cpu_pct: float, memory_mib: int, name: str = "Data base") -> VmSample:
    """A VM that an administrator runs without us."""
    spec = VmSpec(name, "", "", 2, memory_mib)
    return VmSample(spec, VmState.RUNNING, memory_used_mib=memory_mib, wanted_pct=cpu_pct)


def test_a_host_takes_no_vm_for_which_others_leave_no_memory(story: Story) -> None:
    story.luc.fleet.occupy("h1", database(50.0, 900))
    story.pass_time(2.0)
    refused = story.order("h1", Boot("ve.a", "h1"), story.spec("a", memory_mib=256))
    assert "of 124 MiB" in refused.error
    snapshot = story.snapshot("h1")
    assert snapshot.node.capacity == Resources(150.0, 124.0)
    assert snapshot.others == Resources(50.0, 900.0)
    story.luc.fleet.occupy("h1")
    story.pass_time(2.0)
    assert story.boot("a", "h1") == "ve.a"


@pytest.mark.parametrize("wanted", [database(30.0, 800), database(190.0, 64)], ids=["memory", "cpu"])
def test_vms_leave_a_host_on_which_others_want_more(story: Story, wanted: VmSample) -> None:
    vm = story.boot("a", "h1", workload="cpu:40", memory_mib=512)
    story.pass_time(30.0)
    assert story.where(vm) == ["h1"]
    story.luc.fleet.occupy("h1", wanted)
    story.pass_time(30.0)
    assert story.where(vm) not in ([], ["h1"])


def test_what_others_want_is_measured_as_it_is_of_ours() -> None:
    others = Others(Node("h1", Resources(400.0, 4096.0)), Resources(400.0, 8192.0))
    vm = VmSpec("db", "", "", 4, 2048)
    for second in range(10):
        busy = VmSample(vm, VmState.RUNNING, 1.5 * second, 0.5 * second, 2048.0)
        others.read(Sampled(1, float(second), others=(busy,), set_aside_mib=4096.0))
    assert others.left.cpu_pct == pytest.approx(200.0, abs=5.0)
    assert others.left.memory_mib == 2048.0
    others.read(Sampled(1, 10.0))
    assert others.left == Resources(400.0, 4096.0)
