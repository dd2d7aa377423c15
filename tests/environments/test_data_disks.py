"""Data disks go from VM to VM, and are never with two, whatever fails meanwhile."""

from __future__ import annotations

from functools import partial
from random import Random
from typing import Any

import msgspec
import pytest
from ve_stories import Story, environment

from lucos.environments.messages import (
    ENVIRONMENTS,
    ApplyVe,
    CheckpointVe,
    Managed,
    ManageDisk,
    Planned,
    PlanVe,
    RestoreVe,
    UndoVe,
)
from lucos.model import DataDisk, Restart, VirtualEnvironment
from lucos.model.vm.data_disk import DISKS_MAX
from lucos.volumes.records import DISKS, DiskRecord

DATA = DataDisk("data", 10)
ALL_BUT_ONE = tuple(DataDisk(f"d{number}", 1) for number in range(1, DISKS_MAX))


def having(ve: VirtualEnvironment, vm: str, *disks: DataDisk) -> VirtualEnvironment:
    """The VE, in which that VM has these disks."""
    vms = (msgspec.structs.replace(each, disks=disks) if each.id == vm else each for each in ve.vms)
    return msgspec.structs.replace(ve, vms=tuple(vms))


def do(story: Story, verb: str, disk: DataDisk = DATA, at: str = "h1", **what: Any) -> Managed:
    return story.wait(story.client.tell(at, ENVIRONMENTS, partial(ManageDisk, verb=verb, disk=disk, **what)))


def apply(story: Story, ve: VirtualEnvironment) -> tuple[str, ...]:
    """What changes beside VMs; it must work."""
    planned = story.client.ask("h1", ENVIRONMENTS, lambda c: PlanVe(c, ve))
    assert isinstance(planned, Planned)
    assert planned.proposal, planned.error
    plan = planned.proposal.plan
    done = story.wait(story.client.tell("h1", ENVIRONMENTS, lambda c: ApplyVe(c, ve, plan)))
    assert not done.error
    return planned.proposal.settings


def owner(story: Story, disk: str = "data") -> str:
    """The VM on record for a disk, which is the one that really has it, if any runs with it."""
    record = msgspec.json.decode(story.luc.registry.records[DISKS.key(disk)].value, type=DiskRecord)
    assert story.luc.fleet.data_disks().get(disk, {record.vm}) == {record.vm}
    return record.vm


def test_a_disk_outlives_the_ve_that_made_it(story: Story) -> None:
    shop = having(environment("shop", "a", "b"), "shop.a", DATA)
    assert not story.run(shop).error
    assert owner(story) == "shop.a"
    bank = having(environment("bank", "a"), "bank.a", DataDisk("data"))
    refused = story.run(bank)
    assert refused.error == "shop.a has the disk data"
    assert "ve/bank" not in story.records
    assert not story.manage("shutdown", "shop").error
    assert story.run(bank).error == "shop.a has the disk data"  # it starts with it again
    removed = story.manage("remove", "shop")
    assert [outcome.note for outcome in removed.outcomes] == ["data disks stay: data", ""]
    assert owner(story) == ""
    assert not story.run(bank).error
    assert owner(story) == "bank.a"
    story.check()


def test_a_disk_is_attached_and_detached_while_vms_run(story: Story) -> None:
    story.started("shop", "a", "b")
    assert "no disk is called data" in do(story, "attach", vm="shop.a").error
    assert not do(story, "create").error
    assert "there is a disk data already" in do(story, "create").error
    assert not do(story, "attach", vm="shop.a").error
    assert owner(story) == "shop.a"
    assert do(story, "attach", vm="shop.b").error == "shop.a has the disk data"
    assert "shop.a has the disk data" in do(story, "rm").error
    assert not do(story, "resize", DataDisk("data", 20)).error
    assert "disks only grow" in do(story, "resize", DataDisk("data", 5)).error
    assert "no size was given" in do(story, "resize", DataDisk("data")).error
    (domain,) = story.luc.fleet.lives("shop.a")
    assert [(disk.name, disk.size_gib) for disk in domain.spec.disks] == [("data", 20)]
    assert not story.move("shop.a", "h3" if story.where("shop.a") != "h3" else "h2").error
    assert owner(story) == "shop.a"
    assert not do(story, "detach").error
    assert owner(story) == ""
    assert "nobody has the disk data" in do(story, "detach").error
    assert not do(story, "attach", vm="shop.b").error
    assert not story.manage("kill", "shop.b").error
    assert not do(story, "detach").error  # from one that is off
    assert not do(story, "rm").error
    assert DISKS.key("data") not in story.luc.registry.records
    story.check()


@pytest.mark.parametrize(
    ("disks", "verb", "hint", "then"),
    [
        ((DATA,), "detach", "repeat luc disk detach data", ""),
        ((), "attach", "repeat luc disk attach data shop.a", "shop.a"),
        (ALL_BUT_ONE, "attach", "repeat luc disk attach data shop.a", "shop.a"),
    ],
)
def test_a_change_whose_answer_was_lost_is_finished_by_its_repetition(story, disks, verb, hint, then):
    assert not do(story, "create").error
    assert not story.run(having(environment("shop", "a"), "shop.a", *disks)).error
    home, (domain,) = story.where("shop.a"), story.luc.fleet.lives("shop.a")
    asked = "h1" if home != "h1" else "h2"
    call = story.client.tell(asked, ENVIRONMENTS, partial(ManageDisk, verb=verb, disk=DATA, vm="shop.a"))
    story.until(lambda: len(domain.spec.disks) != len(disks))
    story.luc.simulation.nodes[home].crash()
    failed = story.wait(call)
    assert failed.error.startswith("it is unknown whether shop.a")
    assert failed.hint == hint
    story.mend()
    story.pass_time(30.0)
    assert "shop.a has the disk data" in do(story, "rm").error
    assert not do(story, verb, vm="shop.a").error
    assert owner(story) == then
    story.check()


def test_a_refused_run_leaves_no_new_disk(story: Story) -> None:
    shop = having(environment("shop", "a"), "shop.a", DATA, DataDisk("typo"))
    assert story.run(shop).error == "there is no disk typo"
    assert DISKS.key("data") not in story.luc.registry.records


def test_an_undone_restore_gives_a_disk_back_to_its_vm(story: Story) -> None:
    def ask(request) -> None:
        assert not story.wait(story.client.tell("h1", ENVIRONMENTS, request)).error

    story.started("shop", "a", "b")
    ask(lambda c: CheckpointVe(c, "shop"))
    assert not do(story, "create").error
    assert not do(story, "attach", vm="shop.b").error
    ask(lambda c: RestoreVe(c, "shop"))
    assert not do(story, "attach", vm="shop.a").error
    ask(lambda c: UndoVe(c, "shop"))
    assert owner(story) == "shop.b"


def test_a_disk_on_a_silent_host_gets_no_snapshot_of_its_older_copy(story: Story) -> None:
    assert not story.run(having(environment("shop", "a"), "shop.a", DATA)).error
    home = story.where("shop.a")
    asked = "h1" if home != "h1" else "h2"
    story.luc.simulation.network.cut([asked], [home])
    assert f"which shop.a has: it may run on {home}" in do(story, "snapshot", at=asked).error


def test_a_changed_file_attaches_and_detaches(story: Story) -> None:
    shop = story.started("shop", "a", "b")
    assert apply(story, having(shop, "shop.a", DATA)) == (
        "disk data of shop.a: none -> 10 GiB (a new, empty disk)",
    )
    assert owner(story) == "shop.a"
    larger = having(shop, "shop.a", DataDisk("data", 30))
    assert apply(story, larger) == ("disk data of shop.a: 10 GiB -> 30 GiB (cannot be undone)",)
    assert apply(story, shop) == (
        "disk data of shop.a: 30 GiB -> none (the disk is detached, and keeps its data)",
    )
    assert owner(story) == ""


def test_a_disk_is_where_its_vm_starts_again(story: Story) -> None:
    shop = environment("shop", "a", restart=Restart.ON_FAILURE)
    assert not story.run(having(shop, "shop.a", DATA)).error
    home = story.where("shop.a")
    story.luc.crash_host(home)
    story.until(lambda: story.where("shop.a") not in ("", home))
    assert owner(story) == "shop.a"
    story.luc.fleet.repair_host(home)
    story.pass_time(30.0)
    assert owner(story) == "shop.a"
    story.check()


def checkpoint(story: Story, *, memory: bool = False) -> None:
    ask = partial(CheckpointVe, ve="shop", memory=memory)
    assert not story.wait(story.client.tell("h1", ENVIRONMENTS, ask)).error


def restore(story: Story) -> str:
    return story.wait(story.client.tell("h1", ENVIRONMENTS, lambda c: RestoreVe(c, "shop", 0))).error


def test_a_restore_gives_vms_the_disks_of_the_checkpoint(story: Story) -> None:
    assert not story.run(having(environment("shop", "a"), "shop.a", DATA)).error
    checkpoint(story)
    story.started("bank", "a")
    do(story, "detach")
    do(story, "attach", vm="bank.a")
    do(story, "resize", DataDisk("data", 20))
    do(story, "create", DataDisk("logs", 1))
    do(story, "attach", DataDisk("logs"), vm="shop.a")
    assert restore(story) == "bank.a has the disk data"
    assert owner(story, "logs") == "shop.a"
    do(story, "detach")
    assert not restore(story)
    (domain,) = story.luc.fleet.lives("shop.a")
    assert [(disk.name, disk.size_gib) for disk in domain.spec.disks] == [("data", 20)]
    assert story.volume("data+disk").origin == "data+disk@1"
    assert (owner(story), owner(story, "logs")) == ("shop.a", "")
    assert not story.manage("remove", "shop").error
    story.check()


def test_a_checkpoint_knows_no_new_disk_of_an_old_name(story: Story) -> None:
    assert not story.run(having(environment("shop", "a"), "shop.a", DATA)).error
    checkpoint(story, memory=True)
    for verb in ("detach", "rm", "create"):
        assert not do(story, verb).error
    assert not restore(story)
    assert owner(story) == ""


def test_a_replicated_vm_does_not_go_back_to_the_memory_of_a_checkpoint(story: Story) -> None:
    story.started("shop", "a", restart=Restart.ON_FAILURE, durability="replicated")
    checkpoint(story, memory=True)
    home = story.where("shop.a")
    story.luc.crash_host(home)
    story.until(lambda: story.where("shop.a") not in ("", home))
    assert "@" not in story.luc.fleet.lives("shop.a")[0].image


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.sample(1)
def test_no_disk_is_with_two_vms_whatever_fails(seed: int) -> None:
    story, chance = Story(nodes=4, seed=seed), Random(seed)
    restart = Restart.ON_FAILURE if seed % 2 else Restart.NEVER
    for name in ("shop", "bank"):
        story.started(name, "a", "b", restart=restart)
    do(story, "create")
    most = 0

    def look() -> None:
        nonlocal most
        for vms in story.luc.fleet.data_disks().values():
            most = max(most, len(vms))
            assert len(vms) <= 1, vms

    story.luc.simulation.after_each.append(look)
    vms = [f"{ve}.{vm}" for ve in ("shop", "bank") for vm in "ab"]
    calls = []
    for _ in range(12):
        at, vm = chance.choice(story.luc.names), chance.choice(vms)
        for verb in chance.choices(("attach", "detach", "attach"), k=2):
            ask = partial(ManageDisk, verb=verb, disk=DATA, vm=vm, from_store=chance.random() < 0.5)
            calls.append(story.client.tell(at, ENVIRONMENTS, ask))
        story.pass_time(chance.uniform(0.0, 3.0))
        story.break_something(chance, 5.0)
        story.pass_time(chance.uniform(0.0, 20.0))
        story.mend()
        story.pass_time(chance.uniform(0.0, 20.0))
    story.pass_time(60.0)
    assert not do(story, "detach").error or not owner(story)
    assert not do(story, "attach", vm="shop.a").error
    assert owner(story) == "shop.a"
    assert most == 1
    story.check()


def test_a_disk_that_began_with_another_image_is_refused(story: Story) -> None:
    def shop(image: str) -> VirtualEnvironment:
        return having(environment("shop", "a"), "shop.a", DataDisk("data", image=image))

    assert not do(story, "create", DataDisk("data", image="mail")).error
    assert "began with mail; the file says web" in story.run(shop("web")).error
    assert owner(story) == ""
    assert not story.run(shop("")).error
    assert apply(story, shop("mail")) == ()
    with pytest.raises(AssertionError, match="there is a disk data already"):
        apply(story, shop("web"))
    assert owner(story) == "shop.a"
