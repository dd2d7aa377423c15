"""VMs that libvirt ran before us: taken over as they run, kept where they are, given back as they run."""

from __future__ import annotations

from functools import partial

import msgspec
import pytest
from ve_stories import Story, environment

from lucos.actors import address
from lucos.actors.ports import SWITCHED_OFF, VmSample
from lucos.common.errors import InputError
from lucos.control.queries.listings import vm_rows
from lucos.environments.messages import AdoptVm, CheckpointVe, Managed, ReleaseVm, SwitchVe
from lucos.environments.workflows.adopt import ve_name
from lucos.model import Adopted, VeState, VmSpec, VmState
from lucos.resources.messages import HOST, SetDraining

NAME = "Data base (old)"
DISK = "its disk /srv/db.qcow2 is there"


def stranger(
    name: str = NAME, memory_mib: int = 512, cpu_pct: float = 30.0, state: VmState = VmState.RUNNING
) -> VmSample:
    spec = VmSpec(name, "", "", 2, memory_mib, adopted=Adopted(name, DISK))
    return VmSample(spec, state, memory_used_mib=memory_mib, wanted_pct=cpu_pct)


@pytest.fixture
def busy(story: Story) -> Story:
    """h2 runs a VM that is not ours."""
    story.luc.fleet.occupy("h2", stranger())
    story.pass_time(2.0)
    return story


def adopt(story: Story, vm: str = NAME, ve: str = "", node: str = "") -> Managed:
    return story.wait(story.client.tell("h1", "environments", lambda c: AdoptVm(c, vm, ve, node)))


def release(story: Story, vm: str) -> Managed:
    return story.wait(story.client.tell("h3", "environments", lambda c: ReleaseVm(c, vm)))


def test_a_vm_is_adopted_managed_and_given_back(busy: Story) -> None:
    story = busy
    (outcome,) = adopt(story).outcomes
    assert (outcome.vm, outcome.ok, outcome.node) == ("data-base-old.vm", True, "h2")
    assert story.luc.fleet.host("h2").others == ()
    assert story.records["ve/data-base-old"].state is VeState.RUNNING
    assert adopt(story).outcomes[0].ok  # typed twice
    story.pass_time(2.0)
    assert story.survey().snapshots["h2"].node.capacity.memory_mib == 1024.0
    assert story.manage("pause", "data-base-old").outcomes[0].ok
    assert story.where("data-base-old.vm") == ""
    assert story.manage("unpause", "data-base-old").outcomes[0].ok

    (released,) = release(story, NAME).outcomes
    assert released.ok
    assert story.records == {}
    assert story.where("data-base-old.vm") == ""
    (other,) = story.luc.fleet.host("h2").others
    assert (other.spec.id, other.state, other.wanted_pct) == (NAME, VmState.RUNNING, 30.0)


def test_what_cannot_be_done_to_an_adopted_vm_is_refused_with_the_reason(busy: Story) -> None:
    story = busy
    assert adopt(story, ve="db").outcomes[0].ok
    story.pass_time(2.0)
    (stays,) = story.move("db.vm", "h1").outcomes
    assert stays.error == f"db.vm cannot leave h2: {DISK}"
    kept = story.wait(story.client.tell("h1", "environments", lambda c: CheckpointVe(c, "db")))
    assert "it was adopted from libvirt" in kept.error
    assert "cannot be suspended" in story.switch("suspend", "db").error
    assert story.where("db.vm") == "h2"
    assert story.records["ve/db"].state is VeState.RUNNING


def test_others_leave_a_draining_host_without_it(busy: Story) -> None:
    story = busy
    assert adopt(story, ve="db").outcomes[0].ok
    story.started("web", "a")
    if story.where("web.a") != "h2":
        assert story.move("web.a", "h2").outcomes[0].ok
    story.client.ask("h1", address("h2", HOST), lambda c: SetDraining(c, True))
    story.pass_time(60.0)
    assert story.where("web.a") in ("h1", "h3")
    assert story.where("db.vm") == "h2"


def test_one_that_is_off_is_started_and_one_on_a_full_host_needs_no_more_room(story: Story) -> None:
    story.luc.fleet.occupy("h1", stranger("full", 1000), stranger("off", 0, 0.0, VmState.READY))
    story.pass_time(2.0)
    assert adopt(story, "full").outcomes[0].ok
    assert adopt(story, "off").outcomes[0].ok
    assert (story.where("full.vm"), story.where("off.vm")) == ("h1", "h1")


def test_names(busy: Story) -> None:
    story = busy
    story.luc.fleet.occupy("h1", stranger("web", 64))
    story.luc.fleet.occupy("h3", stranger("web", 64))
    story.pass_time(2.0)
    assert adopt(story, "wed").hint == "did you mean web?"
    assert adopt(story, "web").error == "h1 and h3 each have a VM web"
    assert adopt(story, "web", node="h3").outcomes[0].node == "h3"
    taken = adopt(story, "web", node="h1")
    assert (taken.kind, taken.error) == ("AlreadyExists", "a VE called web exists already")
    assert adopt(story, "web", "web2", "h1").outcomes[0].vm == "web2.vm"
    assert "did you mean" in release(story, "web3").hint
    story.started("shop", "a")
    assert release(story, "shop").error == "shop was not adopted from libvirt"


@pytest.mark.parametrize(
    ("vm", "asked", "name"),
    [
        ("Windows Server 2019", "", "windows-server-2019"),
        ("Büro_alt", "", "buro-alt"),
        ("x " * 40, "", ("x-" * 32)[:63]),
        ("SQL01", "", "SQL01"),
        ("db.prod", "", "db-prod"),
        ("数据库", "db", "db"),
    ],
)
def test_the_ve_is_called_as_near_to_the_vm_as_names_allow(vm: str, asked: str, name: str) -> None:
    assert ve_name(vm, asked) == name


@pytest.mark.parametrize(("vm", "asked"), [("数据库", ""), ("db", "My DB"), ("db", "x" * 64)])
def test_a_name_that_a_ve_cannot_have(vm: str, asked: str) -> None:
    with pytest.raises(InputError) as raised:
        ve_name(vm, asked)
    assert "--ve" in raised.value.hint


def test_a_ve_file_takes_over_nothing(busy: Story) -> None:
    """Only `luc adopt` does: a VE that fails to start has its VMs killed."""
    ve = environment("x", "a")
    claimed = msgspec.structs.replace(ve, vms=(msgspec.structs.replace(ve.vms[0], adopted=Adopted(NAME)),))
    assert busy.run(claimed).kind == "InputError"
    assert len(busy.luc.fleet.host("h2").others) == 1


def power_off(story: Story) -> None:
    assert adopt(story, ve="db").outcomes[0].ok
    (domain,) = story.luc.fleet._guests.lives("db.vm")
    story.luc.fleet._guests.remove(domain, "stopped", SWITCHED_OFF)
    story.luc.fleet.occupy("h2", stranger(state=VmState.READY))
    story.pass_time(30.0)
    assert (story.records["ve/db"].state, story.records["ve/db"].off) == (VeState.STOPPED, ("db.vm",))
    assert vm_rows(story.survey()) == []


@pytest.mark.parametrize("command", ["start", "adopt"])
def test_a_guest_that_powers_off_is_stopped_and_starts_again(busy: Story, command: str) -> None:
    power_off(busy)
    start = partial(SwitchVe, ve="db", event="start", restart=("db.vm",))
    answer = adopt(busy) if command == "adopt" else busy.wait(busy.client.tell("h1", "environments", start))
    assert [outcome.ok for outcome in answer.outcomes] == [True], answer
    busy.pass_time(30.0)
    assert busy.where("db.vm") == "h2"
    assert (busy.records["ve/db"].state, busy.records["ve/db"].off) == (VeState.RUNNING, ())


@pytest.mark.parametrize("off", [False, True])
def test_a_stop_says_that_it_removes_the_ve(busy: Story, off: bool) -> None:
    if off:
        power_off(busy)
    else:
        adopt(busy, ve="db")
    (outcome,) = busy.manage("shutdown", "db").outcomes
    assert outcome.ok
    assert "the VE db is removed" in outcome.note
    assert "ve/db" not in busy.records
