"""VMs are shown a processor that all hosts have, and run where theirs is."""

from __future__ import annotations

import msgspec
import pytest
from ve_stories import Story, environment

from lucos.environments.messages import ENVIRONMENTS, CheckpointVe, DeployFleet, RestoreVe
from lucos.model import Constraint, Hardware, Platform, Resources, Restart, VirtualEnvironment, VmSpec
from lucos.model.ve.fleet import Fleet, Rollout
from lucos.model.vm.limits import Limits
from lucos.resources.messages import HOST, Reserve, SetDraining

NEW = Platform(("EPYC", "EPYC-Rome", "Westmere"), "EPYC-Rome a1", "pc-i440fx-10.0", "kvm")
OLD = Platform(("EPYC", "Westmere"), "EPYC b2", "pc-i440fx-9.2", "kvm")
XEON = Platform(("Haswell-noTSX-IBRS", "Westmere"), "Haswell c3", "pc-i440fx-10.0", "kvm")


def show(story: Story, node: str, platform: Platform) -> None:
    """Have the host's agent restart on another platform."""
    agent = story.luc.simulation.nodes[node]
    agent.crash()
    story.luc._host = msgspec.structs.replace(story.luc._host, platform=platform)
    agent.start()


def equipped(story: Story, usual: Platform, **others: Platform) -> Story:
    """Give all hosts the `usual` platform, except those named."""
    for node in story.luc.names:
        show(story, node, others.get(node, usual))
    story.pass_time(30.0)
    return story


@pytest.fixture
def mixed(story: Story) -> Story:
    """h3 is older than the others."""
    return equipped(story, NEW, h3=OLD)


def wanting(name: str, cpu_model: str) -> VirtualEnvironment:
    ve = environment(name, "a", "b", "c")
    return msgspec.structs.replace(
        ve, vms=tuple(msgspec.structs.replace(vm, cpu_model=cpu_model) for vm in ve.vms)
    )


def shown(story: Story, vm: str) -> VmSpec:
    return story.luc.fleet.host(story.where(vm)).domains[vm].spec


def test_a_vm_can_run_on_hosts_that_are_away_when_it_begins(mixed: Story) -> None:
    mixed.started("shop", "web")
    assert (shown(mixed, "shop.web").cpu_model, shown(mixed, "shop.web").machine) == ("EPYC", OLD.machine)
    mixed.luc.simulation.nodes["h3"].crash()
    mixed.pass_time(60.0)
    mixed.started("late", "web")
    assert shown(mixed, "late.web").cpu_model == "EPYC"
    mixed.luc.simulation.nodes["h3"].start()
    mixed.pass_time(60.0)
    assert mixed.move("late.web", "h3").outcomes[0].ok


def test_new_vms_follow_a_change_of_the_oldest_host(mixed: Story) -> None:
    for name, platform, model in (("a", OLD, "EPYC"), ("b", NEW, "EPYC-Rome"), ("c", OLD, "EPYC")):
        show(mixed, "h3", platform)
        mixed.pass_time(5.0)
        mixed.started(name, "web")
        assert shown(mixed, f"{name}.web").cpu_model == model


def test_a_vm_runs_and_moves_only_where_its_model_is(mixed: Story) -> None:
    assert not mixed.run(wanting("fast", "EPYC-Rome")).error
    assert {mixed.where(f"fast.{vm}") for vm in "abc"} == {"h1", "h2"}
    refused = mixed.move("fast.a", "h3")
    assert refused.error == "fast.a cannot move to h3, which lacks the CPU model EPYC-Rome"
    apart = (Constraint("spread", ("more.a", "more.b", "more.c")),)
    none = mixed.run(msgspec.structs.replace(wanting("more", "EPYC-Rome"), constraints=apart))
    assert "cannot be placed" in none.error
    assert none.hint == "h3 lacks the CPU model EPYC-Rome"
    nowhere = mixed.run(wanting("odd", "EPYC-Turin"))
    assert nowhere.error == "odd.a asks for the CPU model EPYC-Turin, which no host has"
    assert "EPYC-Rome" in nowhere.hint


def test_a_vm_with_its_hosts_own_processor_stays_with_that_kind(mixed: Story) -> None:
    assert not mixed.run(wanting("own", "host")).error
    for vm in "abc":
        here = mixed.where(f"own.{vm}")
        answer = mixed.move(f"own.{vm}", "h3" if here != "h3" else "h1")
        assert "lacks the processor" in answer.error


def test_a_vm_wakes_where_its_machine_is(story: Story) -> None:
    equipped(story, NEW)
    story.started("shop", "web", restart=Restart.ON_FAILURE)
    assert shown(story, "shop.web").machine == NEW.machine
    home = story.where("shop.web")
    busy, old = (node for node in story.luc.names if node != home)
    assert not story.switch("suspend", "shop").error
    story.started("load", "a", workload="cpu:90", rules=(Constraint("fence", ("load.a",), (busy,)),))
    show(story, old, OLD)
    story.luc.crash_host(home)
    story.pass_time(30.0)
    assert not story.switch("resume", "shop", at=busy).error
    assert story.where("shop.web") == busy


@pytest.fixture
def vendors(story: Story) -> Story:
    """h1 is from AMD, the others are from Intel."""
    return equipped(story, XEON, h1=NEW)


def start_on_amd(story: Story, cpu_model: str = "", **what: object) -> None:
    ve = environment("shop", "web", **what)
    vms = tuple(msgspec.structs.replace(vm, cpu_model=cpu_model) for vm in ve.vms)
    for draining in (True, False):
        for node in ("h2", "h3"):
            story.client.ask(node, HOST, lambda c, draining=draining: SetDraining(c, draining))
        if draining:
            assert not story.run(msgspec.structs.replace(ve, vms=vms)).error
    assert story.where("shop.web") == "h1"


def checkpoint(story: Story, *, memory: bool) -> None:
    assert not story.client.ask("h2", ENVIRONMENTS, lambda c: CheckpointVe(c, "shop", memory=memory)).error


def test_a_vm_never_moves_to_the_other_vendor(vendors: Story) -> None:
    start_on_amd(vendors, "Westmere")  # which both have
    refused = vendors.move("shop.web", "h2")
    assert refused.error == "shop.web cannot move to h2, which lacks a processor from AMD"
    vendors.client.ask("h1", HOST, lambda c: SetDraining(c, True))
    vendors.pass_time(120.0)
    assert vendors.where("shop.web") == "h1"
    assert not [kind for kind in vendors.kinds("shop.web") if kind.startswith("migration")]
    # The destination checks it, too.
    spec = msgspec.structs.replace(shown(vendors, "shop.web"), vendor="AMD")
    answer = vendors.client.ask("h2", HOST, lambda c: Reserve(c, spec, Resources(), "h1", "", 10.0))
    assert answer.error == "h2 lacks a processor from AMD of shop.web"


def test_a_suspended_vm_waits_for_its_vendor_and_boots_anywhere(vendors: Story) -> None:
    start_on_amd(vendors, restart=Restart.ON_FAILURE)
    assert shown(vendors, "shop.web").cpu_model == "EPYC-Rome"
    assert not vendors.switch("suspend", "shop").error
    vendors.luc.crash_host("h1")
    vendors.pass_time(30.0)
    assert "h2 lacks a processor from AMD" in vendors.switch("resume", "shop", at="h2").hint
    assert not vendors.manage("kill", "shop", at="h2").error
    assert not vendors.switch("start", "shop", at="h2").error
    assert shown(vendors, "shop.web").cpu_model == "Haswell-noTSX-IBRS"


@pytest.mark.parametrize("cpu_model", ["", "Westmere"])
def test_a_lost_vm_boots_when_no_host_suits_its_memory(vendors: Story, cpu_model: str) -> None:
    start_on_amd(vendors, cpu_model, restart=Restart.ON_FAILURE)
    checkpoint(vendors, memory=True)
    vendors.luc.crash_host("h1")
    vendors.until(lambda: vendors.where("shop.web") in ("h2", "h3"))
    (lost,) = (event for event in vendors.luc.simulation.events if event.kind == "vm.lost")
    assert "starts again from" in lost.text
    assert shown(vendors, "shop.web").cpu_model == (cpu_model or "Haswell-noTSX-IBRS")


@pytest.mark.parametrize("memory", [False, True])
def test_only_a_checkpoint_with_memory_needs_its_vendor(vendors: Story, memory: bool) -> None:
    start_on_amd(vendors)
    checkpoint(vendors, memory=memory)
    assert not vendors.manage("kill", "shop").error
    vendors.luc.crash_host("h1")
    vendors.pass_time(30.0)
    answer = vendors.wait(vendors.client.tell("h2", ENVIRONMENTS, lambda c: RestoreVe(c, "shop", 1)))
    assert ("lacks a processor from AMD" in answer.hint, bool(vendors.where("shop.web"))) == (
        memory,
        not memory,
    )


def test_clones_have_a_template_for_each_vendor(vendors: Story) -> None:
    fleet = Fleet(environment("many", *"abcdef"), Rollout(start="clone"))
    answer = vendors.wait(vendors.client.tell("h1", ENVIRONMENTS, lambda c: DeployFleet(c, fleet)))
    assert [(outcome.ok, outcome.note) for outcome in answer.outcomes] == [(True, "")] * 6
    booted = [vm.id for vm in fleet.ve.vms if shown(vendors, vm.id).cpu_model]  # simulated clones name none
    assert sorted(vendors.where(vm) == "h1" for vm in booted) == [False, True]
    assert len({shown(vendors, vm.id).uuid for vm in fleet.ve.vms}) == 6


PLAIN = Platform(NEW.cpu_models, "AMD d4", "generic-1", "kvm", driver="plain", features=("machine = q35",))


def restore(story: Story) -> str:
    return story.wait(story.client.tell("h2", ENVIRONMENTS, lambda c: RestoreVe(c, "shop", 1))).error


@pytest.mark.parametrize("restored", [False, True])
def test_a_stopped_vm_keeps_its_machine_until_the_driver_changes(story: Story, restored: bool) -> None:
    def boot_again() -> str:
        assert not story.manage("kill", "shop").error
        assert not (restore(story) if restored else story.switch("start", "shop").error)
        return shown(story, "shop.web").machine

    equipped(story, OLD).started("shop", "web")
    checkpoint(story, memory=False)
    assert not story.switch("suspend", "shop").error
    assert not story.switch("resume", "shop").error
    equipped(story, NEW)
    assert boot_again() == OLD.machine
    equipped(story, PLAIN)
    assert boot_again() == "plain:generic-1"
    assert not shown(story, "shop.web").unset


@pytest.mark.parametrize(
    ("field", "value", "feature"),
    [
        ("hardware", Hardware(firmware="uefi"), "firmware = uefi"),
        ("image_hardware", Hardware(disk_bus="sata"), "disk_bus = sata"),
        ("limits", Limits(cpu_pct=50), "the limit cpu_pct"),
    ],
)
def test_a_vm_starts_only_where_the_hypervisor_can_build_it(
    story: Story, field: str, value: object, feature: str
) -> None:
    def needy(name: str) -> VirtualEnvironment:
        ve = environment(name, "a", "b", "c")
        return msgspec.structs.replace(
            ve, vms=tuple(msgspec.structs.replace(vm, **{field: value}) for vm in ve.vms)
        )

    assert f"needs {feature}, and no host" in equipped(story, PLAIN).run(needy("shop")).error
    assert not equipped(story, PLAIN, h2=NEW).run(needy("shop")).error
    assert {story.where(f"shop.{vm}") for vm in "abc"} == {"h2"}
    assert f"h1 lacks {feature}" in story.run(needy("more")).hint


def test_no_move_is_tried_between_hypervisors_that_have_none(story: Story) -> None:
    equipped(story, PLAIN).started("shop", "web")
    home = story.where("shop.web")
    assert "lacks live migration" in story.move("shop.web", "h1" if home != "h1" else "h2").error
    story.client.ask(home, HOST, lambda c: SetDraining(c, True))
    story.pass_time(120.0)
    assert not [kind for kind in story.kinds("shop.web") if kind.startswith("migration")]


def test_a_vm_keeps_its_flags_until_it_stops_and_moves_only_to_hosts_that_have_them(story: Story) -> None:
    unpatched, patched = (
        msgspec.structs.replace(XEON, cpu_flags=f) for f in (("ssbd",), ("md-clear", "ssbd"))
    )
    equipped(story, patched, h3=unpatched).started("shop", "web")
    assert not story.switch("suspend", "shop").error
    assert not equipped(story, patched).switch("resume", "shop").error
    assert shown(story, "shop.web").cpu_model == "Haswell-noTSX-IBRS,+ssbd"
    assert not story.manage("kill", "shop").error
    assert not story.switch("start", "shop").error
    assert shown(story, "shop.web").cpu_model == "Haswell-noTSX-IBRS,+md-clear,+ssbd"
    other = next(node for node in story.luc.names if node != story.where("shop.web"))
    equipped(story, patched, **{other: unpatched})
    assert story.move("shop.web", other).error.endswith("lacks the CPU flag md-clear")
