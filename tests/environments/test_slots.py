"""A VM's devices stay in their slots, whatever happens to the others."""

from __future__ import annotations

from random import Random

import pytest
from msgspec import UNSET
from msgspec.structs import replace
from test_boards import lose_host, running
from ve_stories import Story, environment

from lucos.environments.addresses.ve_networks import with_vms_back
from lucos.environments.backups.contents import copy_of
from lucos.environments.messages import ENVIRONMENTS, ApplyVe, CheckpointVe, ManageDisk, PlanVe, RestoreVe
from lucos.model import DataDisk, Hardware, LanLink, Network, Restart, VirtualEnvironment, VmSpec
from lucos.model.vm.layout import kind_of, layout_of, with_slots_of
from lucos.model.vm.slot import Slot

NICS = A, B, C, *_ = [LanLink("", mac=f"52:54:00:00:00:0{number}") for number in range(8)]


def shop(*nics: LanLink) -> VirtualEnvironment:
    ve = environment("shop", "a", restart=Restart.ON_FAILURE)
    return replace(ve, vms=(replace(ve.vms[0], cards=nics),))


def apply(story: Story, ve: VirtualEnvironment) -> None:
    planned = story.client.ask("h1", ENVIRONMENTS, lambda c: PlanVe(c, ve))
    call = story.client.tell("h1", ENVIRONMENTS, lambda c: ApplyVe(c, ve, planned.proposal.plan))
    assert not story.wait(call).error


def test_slots_survive_edits_a_restore_and_a_failover(story: Story) -> None:
    assert not story.run(shop(A, B)).error
    apply(story, shop(A, B))
    assert story.records["ve/shop"].vms[0].slots is UNSET
    first = layout_of(running(story))
    apply(story, shop(C, A, B))
    assert (second := layout_of(running(story))).items() > first.items()
    assert not story.client.ask("h1", ENVIRONMENTS, lambda c: CheckpointVe(c, "shop")).error
    assert not story.manage("shutdown", "shop").error
    assert not story.run(shop(C, B)).error
    assert layout_of(running(story)).items() < second.items()
    assert not story.wait(story.client.tell("h1", ENVIRONMENTS, lambda c: RestoreVe(c, "shop", 1))).error
    lose_host(story)
    assert layout_of(running(story)) == second


def test_a_disk_stays_when_the_one_before_it_is_detached(story: Story) -> None:
    def manage(verb: str, name: str, vm: str = "") -> None:
        call = story.client.tell("h1", ENVIRONMENTS, lambda c: ManageDisk(c, verb, DataDisk(name, 1), vm=vm))
        assert not story.wait(call).error

    assert not story.run(shop(A)).error
    for name in ("logs", "data"):
        manage("create", name)
        manage("attach", name, "shop.a")
    before = layout_of(running(story))
    manage("detach", "logs")
    assert layout_of(story.records["ve/shop"].vms[0]).items() < before.items()


@pytest.mark.parametrize("how", ["upgrade", "stop"])
def test_the_record_gets_the_slots_that_an_earlier_release_has_chosen(story: Story, how: str) -> None:
    assert not story.run(shop(A, B)).error
    layout, home = layout_of(running(story)) | {f"nic:{B.mac}": Slot("pci", 9)}, story.where("shop.a")
    story.luc.fleet.set_spec(home, replace(running(story), slots=(*layout.items(),)), (), {})
    if how == "upgrade":
        story.luc.simulation.nodes[home].crash()
        story.luc.simulation.nodes[home].start()
    story.pass_time(30.0)
    if how == "stop":
        assert not story.manage("shutdown", "shop").error
    assert layout_of(story.records["ve/shop"].vms[0]) == layout


def test_a_vm_returns_from_the_trash_to_a_ve_that_has_gained_a_network() -> None:
    was, now = shop(A), VirtualEnvironment("shop", (), network=Network("10.1.0.0/24", number=1))
    (back,) = with_vms_back(now, was, was.vms).vms
    assert layout_of(back).items() > layout_of(was.vms[0]).items()


@pytest.mark.parametrize("bus", ["virtio", "scsi", "sata"])
def test_no_edit_or_copy_moves_a_device(bus: str) -> None:
    random, disks = Random(1), [DataDisk(f"d{number}") for number in range(16)]
    recorded = live = VmSpec("shop.a", "shop", "i", hardware=Hardware(disk_bus=bus))
    for _ in range(200):
        cards, data = (tuple(random.sample(it, random.randrange(len(it)))) for it in (NICS, disks))
        recorded = with_slots_of(recorded, replace(recorded, cards=cards, disks=data), live)
        had, layout = layout_of(live), layout_of(recorded)
        holders = {slot: name for name, slot in had.items()}
        assert len({*layout.values()}) == len(layout)
        for name, slot in layout.items():
            assert had.get(name, slot) == slot
            assert kind_of(holders.get(slot, name)) == kind_of(name)
            assert bus != "virtio" or kind_of(name) != "disk" or slot > layout["boot"]
        (copy,) = copy_of(VirtualEnvironment("shop", (recorded,)), "twin", ())[0].vms
        assert [*layout_of(copy).values()] == [*layout.values()]
        live = random.choice((live, recorded))  # the change is pending, or applied
