"""What VMs wrote is there when they start again: on any host, and however they ended."""

from __future__ import annotations

from functools import partial

import msgspec
import pytest
from ve_stories import Story, environment

from lucos.actors.ports import SWITCHED_OFF
from lucos.environments.messages import ENVIRONMENTS, Managed, ManageVms, SwitchVe
from lucos.model import Restart, RestartFrom, VeState, VirtualEnvironment
from lucos.volumes.settings import QUIET_S, REST_S

WEB, DB = "shop.web", "shop.db"


def start(story: Story, *vms: str, at: str = "h1", lost: bool = False) -> Managed:
    started = partial(SwitchVe, ve="shop", event="start", restart=vms, lost=vms if lost else ())
    return story.wait(story.client.tell(at, ENVIRONMENTS, started))


def wrote(story: Story, **what: str | int) -> None:
    for vm, count in what.items():
        story.disk(f"shop.{vm}").written = int(count)


def written(story: Story) -> dict[str, int]:
    return {vm.partition(".")[2]: story.disk(vm).written for vm in sorted(story.luc.fleet.running())}


@pytest.fixture(params=[Restart.NEVER, Restart.ON_FAILURE, Restart.ALWAYS], ids=str)
def shop(request: pytest.FixtureRequest) -> Story:
    story = Story()
    story.started("shop", "web", "db", restart=request.param)
    wrote(story, web=3, db=5)
    return story


@pytest.mark.parametrize("verb", ["shutdown", "kill"])
@pytest.mark.sample(2)
def test_a_stopped_ve_goes_on_with_its_disks_on_other_hosts(shop: Story, verb: str) -> None:
    home = shop.where(WEB)
    assert all(o.ok for o in shop.manage(verb, "shop").outcomes)
    assert shop.is_stopped()
    shop.pass_time(REST_S + 2 * QUIET_S)
    shop.luc.crash_host(home)
    shop.pass_time(30.0)
    at = next(name for name in shop.luc.names if name != home)
    answer = start(shop, at=at)
    assert all(o.ok for o in answer.outcomes), answer
    assert written(shop) == {"web": 3, "db": 5}
    record = shop.records["ve/shop"]
    assert (record.state, record.settled, record.off) == (VeState.RUNNING, True, ())
    shop.check()


def test_luc_run_with_its_file_starts_it_again(shop: Story) -> None:
    ve = shop.records["ve/shop"]
    shop.manage("shutdown", "shop")
    larger = tuple(msgspec.structs.replace(vm, memory_mib=300) for vm in ve.vms)
    described = msgspec.structs.replace(environment("shop", "web", "db"), vms=larger)
    without = VirtualEnvironment("shop", larger[:1])
    assert shop.run(without).error == "shop has the VM shop.db, which the file does not describe"
    other = VirtualEnvironment("shop", tuple(msgspec.structs.replace(vm, image="other") for vm in larger))
    assert "which replaces its boot disk" in shop.run(other).error
    assert shop.is_stopped()
    assert not shop.run(described).error
    assert written(shop) == {"web": 3, "db": 5}
    assert {vm.memory_mib for vm in shop.records["ve/shop"].vms} == {300}
    shop.check()


def test_one_vm_is_stopped_and_started(shop: Story) -> None:
    assert shop.manage("shutdown", WEB).outcomes[0].ok
    shop.pass_time(30.0)
    assert list(shop.luc.fleet.running()) == [DB]
    assert shop.records["ve/shop"].off == (WEB,)
    assert not shop.switch("suspend", "shop").error
    assert not shop.switch("resume", "shop").error
    shop.pass_time(30.0)
    assert list(shop.luc.fleet.running()) == [DB]
    assert all(o.ok for o in start(shop, WEB).outcomes)
    assert written(shop) == {"web": 3, "db": 5}
    assert shop.manage("shutdown", "shop").outcomes[0].ok
    assert all(o.ok for o in start(shop, WEB).outcomes)
    shop.pass_time(30.0)
    assert written(shop) == {"web": 3}
    shop.check()


def test_a_guest_that_switches_itself_off_keeps_its_disk(shop: Story) -> None:
    always = shop.records["ve/shop"].reliability.restart is Restart.ALWAYS
    (domain,) = shop.luc.fleet._guests.lives(WEB)
    shop.luc.fleet._guests.remove(domain, "stopped", SWITCHED_OFF)
    shop.pass_time(20.0)
    assert shop.records["ve/shop"].off == (() if always else (WEB,))
    if not always:
        assert not start(shop, WEB).error
    assert written(shop) == {"web": 3, "db": 5}
    shop.check()


@pytest.mark.parametrize("at_once", [False, True])
def test_a_guest_that_obeys_a_stop_is_stopped_only_once(
    monkeypatch: pytest.MonkeyPatch, at_once: bool
) -> None:
    story = Story()
    story.started("shop", "web", restart=Restart.NEVER)
    guests = story.luc.fleet._guests
    # libvirt reports a guest that obeys as it reports one that switches itself off.
    monkeypatch.setattr(guests, "remove", partial(guests.remove, detail=SWITCHED_OFF))
    away = next(name for name in story.luc.names if name != story.where(WEB))
    assert story.manage("shutdown", "shop", at=away).outcomes[0].ok
    story.pass_time(0.0 if at_once else 20.0)
    assert start(story, at=away).outcomes[0].ok
    story.pass_time(20.0)
    assert story.where(WEB)
    assert story.kinds("shop").count("ve.stopped") == 1
    story.check()


def test_a_vm_that_fails_goes_on_with_its_disk(shop: Story) -> None:
    shop.luc.fleet.crash_vm(WEB)
    shop.pass_time(20.0)
    if shop.records["ve/shop"].reliability.restart is Restart.NEVER:
        assert list(shop.luc.fleet.running()) == [DB]
        assert not start(shop, WEB).error
    assert written(shop) == {"web": 3, "db": 5}
    shop.check()


def test_what_a_lost_host_had_is_as_the_store_has_it() -> None:
    """Not as in a checkpoint from before the VM was last stopped."""
    story = Story()
    story.started("shop", "web", "db", restart=Restart.ON_FAILURE)
    wrote(story, web=1, db=1)
    story.manage("shutdown", "shop")
    start(story)
    wrote(story, web=2, db=2)
    story.luc.crash_host(story.where(WEB))
    story.until(lambda: len(story.luc.fleet.running()) == 2)
    assert written(story)["web"] == 1
    story.check()


def test_a_fresh_vm_starts_over_each_time() -> None:
    story = Story()
    ve = environment("shop", "web", "db")
    ve = msgspec.structs.replace(ve, vms=(msgspec.structs.replace(ve.vms[0], fresh=True), ve.vms[1]))
    assert not story.run(ve).error
    wrote(story, web=3, db=5)
    story.manage("shutdown", "shop")
    assert not start(story).error
    assert written(story) == {"web": 0, "db": 5}


def test_an_image_is_what_failures_lead_back_to_if_the_ve_asks_so() -> None:
    story = Story()
    story.started("shop", "web", restart=Restart.ON_FAILURE, restart_from=RestartFrom.IMAGE)
    wrote(story, web=3)
    story.manage("shutdown", "shop")
    assert not start(story).error
    assert written(story) == {"web": 3}
    story.luc.fleet.crash_vm(WEB)
    story.pass_time(20.0)
    assert written(story) == {"web": 0}


def test_disks_are_deleted_with_the_ve_or_stay_as_images(shop: Story) -> None:
    remove = partial(ManageVms, verb="remove", target="shop", keep=True)
    refused = shop.wait(shop.client.tell("h1", ENVIRONMENTS, remove))
    assert (refused.error, refused.hint) == ("shop.db is not stopped", "luc stop shop")
    shop.manage("shutdown", "shop")
    kept = shop.wait(shop.client.tell("h1", ENVIRONMENTS, remove))
    assert [(o.vm, o.ok, o.image) for o in kept.outcomes] == [(WEB, True, "shop-web"), (DB, True, "shop-db")]
    assert shop.nothing_remains()
    shop.started("shop", "web", "db")
    assert written(shop) == {"web": 0, "db": 0}


def test_the_hint_for_a_lost_vm_without_restart_starts_it() -> None:
    story = Story()
    story.started("shop", "db")
    home = story.where(DB)
    other = next(name for name in story.luc.names if name != home)
    story.luc.crash_host(home)
    story.pass_time(30.0)
    assert start(story, at=other).hint.endswith(f"luc host rm {home}, then luc start {DB} --from-store")
    story.remove_host(home, at=other)
    assert not start(story, DB, at=other, lost=True).error
    assert story.where(DB) != home


def test_starting_one_vm_leaves_another_paused(story: Story) -> None:
    story.started("pair", "x", "y")
    story.manage("shutdown", "pair.x")
    assert story.move("pair.x", "h2").error == "pair.x is stopped"
    story.manage("pause", "pair.y")
    story.client.ask("h1", ENVIRONMENTS, lambda call: SwitchVe(call, "pair", "start", ("pair.x",)))
    story.pass_time(30.0)
    assert story.where("pair.x")
    assert "vm.unpause" not in story.kinds("pair.y")
