"""While a disk is uploaded for half an hour, the VMs of its VE restart, fail over and stop."""

from __future__ import annotations

from functools import partial

import pytest
from msgspec.structs import replace
from ve_stories import Story, environment

from lucos.environments.messages import (
    ENVIRONMENTS,
    ApplyVe,
    CheckpointVe,
    ManageDisk,
    ManageVms,
    PlanVe,
    RestoreVe,
    SwitchVe,
    UndoVe,
)
from lucos.model import Constraint, DataDisk, Restart
from lucos.volumes.lineage import Lineage

LARGE_MIB = 1800
RULES = Constraint("fence", ("shop.db",), ("h2",)), Constraint("ban", ("shop.web",), ("h1", "h2"))


@pytest.fixture(autouse=True)
def recover_through_the_store(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Lineage, "can_recover_in_place", lambda *_: False)


def shop(**reliability: float) -> Story:
    story = Story(4)
    story.started("shop", "db", "web", rules=RULES, restart=Restart.ON_FAILURE, **reliability)
    story.luc.fleet.disks._settings = replace(story.luc.fleet.settings, upload_mibps=1.0)
    return story


def checkpoint(story: Story) -> int:
    return story.client.tell("h1", ENVIRONMENTS, partial(CheckpointVe, ve="shop"))


def remove_keeping_disks(story: Story) -> int:
    assert not story.manage("finish", "shop.db").error
    return story.client.tell(
        "h1", ENVIRONMENTS, partial(ManageVms, verb="remove", target="shop.db", keep=True)
    )


def undo_removal(story: Story) -> int:
    assert not story.manage("remove", "shop.db").error
    return story.client.tell("h1", ENVIRONMENTS, partial(UndoVe, ve="shop"))


def apply_without_db(story: Story) -> int:
    return apply(story, environment("shop", "web", rules=RULES[1:], restart=Restart.ON_FAILURE))


def apply(story: Story, ve) -> int:
    plan = story.client.ask("h1", ENVIRONMENTS, lambda call: PlanVe(call, ve)).proposal.plan
    return story.client.tell("h1", ENVIRONMENTS, lambda call: ApplyVe(call, ve, plan))


def uploading(command, size_mib: int = LARGE_MIB, **reliability: float) -> tuple[Story, int]:
    story = shop(**reliability)
    story.disk("shop.db").written += size_mib
    call = command(story)
    story.pass_time(20.0)
    assert call not in story.client.answers
    return story, call


def crash_and_await_restart(story: Story, vm: str) -> None:
    story.luc.fleet.crash_vm(vm)
    assert not story.where(vm)
    story.until(lambda: bool(story.where(vm)), 40.0)


@pytest.mark.parametrize("command", [checkpoint, remove_keeping_disks, undo_removal, apply_without_db])
def test_another_vm_restarts_and_is_killed_and_the_command_succeeds(command) -> None:
    story, call = uploading(command, 100)
    crash_and_await_restart(story, "shop.web")
    assert [outcome.ok for outcome in story.manage("kill", "shop.web").outcomes] == [True]
    assert call not in story.client.answers
    answer = story.wait(call)
    assert not answer.error
    assert all(outcome.ok for outcome in answer.outcomes)
    assert story.records["ve/shop"].off == ("shop.web",)
    story.check()


def test_the_vm_that_uploads_restarts_with_its_data() -> None:
    story, call = uploading(checkpoint)
    crash_and_await_restart(story, "shop.db")
    assert story.disk("shop.db").written >= LARGE_MIB
    assert "no checkpoint was made" in story.wait(call).error
    story.check()


@pytest.mark.parametrize("verb", ["kill", "shutdown"])
def test_the_vm_that_uploads_can_be_stopped(verb: str) -> None:
    story, _ = uploading(checkpoint)
    story.client.tell("h3", ENVIRONMENTS, partial(ManageVms, verb=verb, target="shop"))
    story.until(lambda: len(story.records["ve/shop"].off) == 2, 20.0)
    assert story.is_stopped()


def test_a_periodic_checkpoint_delays_neither_restart_nor_failover() -> None:
    story, _ = uploading(lambda _: 0, checkpoint_every_s=10.0, durability="host")
    assert story.survey().snapshots["h2"].vms[0].doing == "checkpoint"
    crash_and_await_restart(story, "shop.web")
    story.pass_time(10.0)
    story.luc.crash_host(lost := story.where("shop.web"))
    story.until(lambda: story.where("shop.web") not in ("", lost), 60.0)
    story.check()


def test_what_must_wait_for_the_upload_is_refused_before_it_changes_anything() -> None:
    story, _ = uploading(checkpoint)
    before = story.records
    for answer in story.wait(checkpoint(story)), story.switch("suspend", "shop"):
        assert answer.error == "a checkpoint of shop.db is in progress"
    assert story.records == before


def test_no_checkpoint_is_recorded_of_a_vm_that_was_removed_meanwhile() -> None:
    story, call = uploading(checkpoint, 40)
    assert not story.manage("remove", "shop.web").error
    assert "removed meanwhile" in story.wait(call).error
    assert not any(key.startswith("checkpoint/") for key in story.luc.registry.records)


def attach_copy(story: Story) -> int:
    disk = partial(ManageDisk, disk=DataDisk("copy", 1, image="gold.db"), vm="shop.db")
    assert not story.client.ask("h1", ENVIRONMENTS, partial(disk, verb="create")).error
    return story.client.tell("h1", ENVIRONMENTS, partial(disk, verb="attach"))


def apply_copy(story: Story, **fields) -> int:
    ve = environment("shop", "db", "web", "copy", rules=RULES, restart=Restart.ON_FAILURE)
    copy = replace(ve.vms[2], **(fields or {"image": "gold.db"}))
    return apply(story, replace(ve, vms=(*ve.vms[:2], copy)))


def apply_copy_as_data_disk(story: Story) -> int:
    return apply_copy(story, disks=(DataDisk("copy", 1, image="gold.db"),))


def with_stopped_original() -> Story:
    story = shop()
    story.started("gold", "db")
    story.disk("gold.db").written += 100
    assert not story.manage("finish", "gold").error
    return story


def start_with_copy(story: Story) -> int:
    assert not story.manage("finish", "shop.db").error
    assert not story.wait(attach_copy(story)).error
    start = partial(SwitchVe, ve="shop", event="start", restart=("shop.db",))
    return story.client.tell("h1", ENVIRONMENTS, start)


@pytest.mark.parametrize("command", [attach_copy, apply_copy, apply_copy_as_data_disk, start_with_copy])
def test_a_vm_restarts_while_the_image_of_a_new_disk_is_uploaded(command) -> None:
    call = command(story := with_stopped_original())
    story.pass_time(10.0)
    crash_and_await_restart(story, "shop.web")
    assert call not in story.client.answers
    answer = story.wait(call)
    assert not answer.error
    assert all(outcome.ok for outcome in answer.outcomes)
    story.check()


def test_no_vm_of_a_new_ve_runs_until_its_images_are_uploaded() -> None:
    story, ve = with_stopped_original(), environment("test", "db", "web")
    call = story.ask_run(replace(ve, vms=(replace(ve.vms[0], image="gold.db"), ve.vms[1])))
    story.pass_time(20.0)
    assert "ve/test" not in story.records
    assert not story.wait(call).error
    assert story.disk("test.db").written >= 100


def test_the_vm_that_uploads_is_restarted_when_it_hangs() -> None:
    story, _ = uploading(checkpoint, heartbeat_s=2.0)
    assert "vm.hung" not in story.kinds("shop.db")
    story.luc.fleet.hang_vm("shop.db")
    story.until(lambda: story.kinds("shop.db").count("vm.boot") == 2, 40.0)
    story.check()


def test_a_vm_that_stops_during_the_upload_of_a_stopped_one_is_uploaded_without_the_lock() -> None:
    story = shop()
    story.started("mail", "a", "b", "c", restart=Restart.ON_FAILURE)
    story.disk("mail.a").written += 20
    story.disk("mail.b").written += 120
    story.manage("finish", "mail.a")
    call = story.client.tell("h1", ENVIRONMENTS, partial(CheckpointVe, ve="mail"))
    story.pass_time(5.0)
    story.manage("finish", "mail.b")
    story.pass_time(30.0)
    crash_and_await_restart(story, "mail.c")
    assert [bool(outcome.image) for outcome in story.wait(call).outcomes] == [True] * 3


def test_an_apply_that_would_migrate_the_uploading_vm_changes_nothing() -> None:
    story, _ = uploading(checkpoint)
    before, rules = story.records, (Constraint("fence", ("shop.db",), ("h1",)),)
    call = apply(story, environment("shop", "db", "web", rules=rules, restart=Restart.ON_FAILURE))
    assert "a checkpoint of shop.db is in progress" in story.wait(call).error
    assert story.records == before


@pytest.mark.parametrize("restored", [False, True])
def test_a_ve_that_is_replaced_during_the_upload_does_not_get_the_checkpoint(restored: bool) -> None:
    story = shop()
    assert not story.wait(checkpoint(story)).error
    story.disk("shop.db").written += 60
    call = checkpoint(story)
    story.pass_time(10.0)
    if restored:
        assert not story.wait(story.client.tell("h3", ENVIRONMENTS, partial(RestoreVe, ve="shop"))).error
        # A real host finishes the upload of a killed VM, so the checkpoint's number must be taken.
        assert "checkpoint/shop/00000002" in story.luc.registry.records
    else:
        assert not story.manage("remove", "shop").error
        story.started("shop", "db", "web", rules=RULES)
    assert story.wait(call).error
    assert story.disk("shop.db").written < 60
    story.check()
