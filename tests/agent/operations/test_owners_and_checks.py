"""What the agent checks itself, whatever a client sends, and whom it names as owner and cause."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from lucos.agent import catalog
from lucos.api import requests
from lucos.common.errors import ErrorKind, InputError, Refused
from lucos.control.arguments import selection, ve_files
from lucos.control.context import Caller, Context, Permission
from lucos.environments.messages import ENVIRONMENTS, ApplyVe, TagVe
from lucos.environments.validation import checked_ve
from lucos.environments.vefile.options import ReadOptions
from lucos.environments.vefile.reader import parse_ve, parse_vjob
from lucos.model import Constraint, Event, Network, Publish, VeState, VirtualEnvironment, from_json
from lucos.model.vefile import VeFile
from lucos.model.vm.features import features_of
from lucos.simulator import SimulatedCluster
from lucos.simulator.agent import SimulatedAgent
from support.asking import Client

TEXT = '[ve]\nname = "shop"\nimage = "mini"\ntags = ["prod"]\n[[vm]]\nname = "db"\n'
EXAMPLES = Path(__file__).parents[3] / "examples"
SHOP = parse_ve(TEXT)
(DB,) = SHOP.vms
MORE = VeFile(f'{TEXT}[[vm]]\nname = "web"\n')


async def ignore(_: Event) -> None:
    pass


class Story:
    def __init__(self) -> None:
        self.luc = SimulatedCluster.small(1, 2, disks_stay=True)
        self.luc.settle()

    def do(self, request: requests.Request[Any], user: str = "anna") -> Any:
        caller = Caller(user, None, frozenset(Permission))
        agent = SimulatedAgent(self.luc, "h1")
        return agent.run(catalog.answer(Context(agent, caller, ignore), request))

    @property
    def record(self) -> VirtualEnvironment:
        return from_json(self.luc.registry.records["ve/shop"].value, VirtualEnvironment)


@pytest.fixture
def story() -> Story:
    return Story()


def test_a_program_may_send_a_file_as_windows_saved_it(story: Story) -> None:
    text = f'\ufeff{TEXT}[cloud-init]\nuser_data = "first.sh"\n'.replace("\n", "\r\n")
    sent = {"text": text, "files": {"first.sh": "\ufeff#!/bin/sh\r\necho hello\r\n"}}
    story.do(requests.Run(file=msgspec.convert(sent, VeFile)))
    assert story.record.vms[0].cloud_init.user_data == "#!/bin/sh\necho hello\n"


def test_placement_learns_what_hardware_an_image_asks_for(
    story: Story, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def about(*_: object) -> dict[str, str]:
        return {"memory_min_mib": "1", "firmware": "uefi"}

    story.do(requests.Run(file=VeFile(TEXT)))
    monkeypatch.setattr(SimulatedAgent, "check_image", about)
    assert not story.do(requests.Plan(file=VeFile(TEXT))).changes
    more = VeFile(f'{MORE.text}[[vm]]\nname = "old"\nfirmware = "bios"\n')
    proposal = story.do(requests.Plan(file=more))
    story.do(requests.Apply(None, proposal.plan, file=more, revision=proposal.revision))
    _, web, old = story.record.vms
    assert ([*features_of(web)], [*features_of(old)]) == (["firmware = uefi", "machine = q35"], [])


def test_who_starts_a_ve_owns_it_and_each_event_names_who_asked(story: Story) -> None:
    story.do(requests.Run(file=VeFile(TEXT)))
    proposal = story.do(requests.Plan(file=MORE), "ben")
    story.do(requests.Apply(None, proposal.plan, file=MORE, revision=proposal.revision), "ben")
    story.do(requests.Migrate("shop.db"), "cleo")
    story.do(requests.Stop("shop"), "dan")
    assert story.do(requests.Run(file=MORE), "eve").owner == "anna"
    events = [(e.kind, e.subject, e.by) for e in story.luc.simulation.events if e.subject.startswith("shop")]
    assert {
        ("ve.submitted", "shop", "anna"),
        ("vm.boot", "shop.db", "anna"),
        ("vm.boot", "shop.web", "ben"),
        ("migration.end", "shop.db", "cleo"),
        ("vm.shutdown", "shop.web", "dan"),
        ("vm.boot", "shop.web", "eve"),
    } <= {*events}


def test_what_the_cluster_does_by_itself_names_nobody(story: Story) -> None:
    story.do(requests.Run(file=VeFile(f'{TEXT}[reliability]\nrestart = "always"\n')))
    story.do(requests.Migrate("shop.db", "h2"))
    simulation = story.luc.simulation
    simulation.run(simulation.now_s + 60.0)
    before = len(simulation.events)
    story.luc.crash_host("h2")
    story.luc.repair_host("h2")
    simulation.run(simulation.now_s + 120.0)
    assert {e.by for e in [*simulation.events][before:] if e.subject == "shop.db"} == {""}


def test_the_state_in_a_record_is_not_taken_from_a_client(story: Story) -> None:
    claimed = replace(SHOP, state=VeState.TERMINATED, settled=False, off=(DB.id,), deleting=(DB.id,), sleep=3)
    story.do(requests.Run(replace(claimed, owner="ben", network=Network(number=77))))
    record = story.record
    assert (record.state, record.settled, record.owner) == (VeState.RUNNING, True, "anna")
    assert (record.off, record.deleting, record.sleep) == ((), (), 0)
    assert record.network.number != 77


def test_a_record_is_checked_as_a_file_is(story: Story) -> None:
    foreign = Constraint("ban", ("bank.db",), ("h1",))
    for changes, said in (
        ({"constraints": (foreign,)}, "names bank.db, which is not a VM of shop"),
        ({"constraints": (Constraint("split", sets=((DB.id,), ("bank.db",))),)}, "names bank.db"),
        ({"constraints": (Constraint("sprad", (DB.id,)),)}, "no rule is called sprad"),
        ({"publish": (Publish(80, ("bank.db",), 80),)}, "port 80 names bank.db"),
        ({"vms": (replace(DB, id="bank.db"),)}, "bank.db is not a VM of shop"),
        ({"vms": (DB, DB)}, "are one name"),
        ({"vms": (replace(DB, cpu=0),)}, "cannot have the cpu 0"),
        ({"vms": (replace(DB, image="two words"),)}, "cannot have the image"),
        ({"name": "a b"}, "cannot have the name"),
        ({"tags": ("Prod",)}, "is not a tag"),
    ):
        with pytest.raises(InputError, match=said):
            story.do(requests.Run(replace(SHOP, **changes)))
    job = replace(parse_vjob(TEXT.replace('tags = ["prod"]', "")), vms=(replace(DB, constraints=(foreign,)),))
    with pytest.raises(InputError, match=r"names bank\.db"):
        story.do(requests.Submit([job]))
    for request in (requests.Run(), requests.Deploy(), requests.Run(SHOP, file=VeFile(TEXT))):
        with pytest.raises(InputError, match="exactly once"):
            story.do(request)
    assert "ve/shop" not in story.luc.registry.records


@pytest.mark.parametrize("path", sorted(EXAMPLES.rglob("*.luc")), ids=lambda path: path.stem)
def test_what_a_file_says_passes_as_a_record_unchanged(path: Path) -> None:
    """An earlier `luc` sends such records."""
    ve = parse_ve(path.read_text(), file=str(path), reading=ReadOptions(lambda _: "ssh-ed25519 AAAA"))
    assert checked_ve(ve) == ve


def test_the_agent_reads_only_the_files_that_it_is_sent(story: Story, tmp_path: Path) -> None:
    script = tmp_path / "setup.sh"
    script.write_text("#!/bin/sh\necho on this host\n")
    file = VeFile(f'{TEXT}[cloud-init]\nuser_data = "{script}"\n', "shop.luc")
    with pytest.raises(InputError, match=r"shop\.luc:8:1: .* is not among the files"):
        story.do(requests.Run(file=file))
    for key in (f'user_data = "{script}"', 'ssh_keys = ["id.pub"]'):
        with pytest.raises(InputError) as raised:
            story.do(requests.Plan(file=VeFile(f"{TEXT}[cloud-init]\n{key}\n")))
        assert raised.value.cause is ErrorKind.FILE_NOT_SENT
    with pytest.raises(InputError, match="is not a public key"):
        story.do(requests.Launch("mini", "web", ssh_keys=(str(script),)))
    story.do(requests.Run(file=replace(file, files={str(script): "#!/bin/sh\n"})))
    assert story.record.vms[0].cloud_init.user_data == "#!/bin/sh\n"


@pytest.mark.parametrize(
    ("config", "is_checked", "others"),
    [
        ("runcmd: [date]", True, ()),
        ("ssh_keys: {rsa_private: secret, rsa_public: ssh-rsa AAAAB3 root@db}", True, ("ssh-rsa AAAAB3",)),
        ("ssh_keys: {ed25519_private: secret}", False, ()),
        ("vendor_data: {enabled: false}", False, ()),
    ],
)
def test_ssh_expects_the_host_keys_of_the_user_data(story: Story, config, is_checked, others) -> None:
    story.do(requests.Run(file=VeFile(f'{TEXT}[cloud-init]\nuser_data = "#cloud-config\\n{config}\\n"\n')))
    login = story.do(requests.Login("db"))
    assert (bool(login.host_key), login.other_host_keys) == (is_checked, others)


def test_a_fleet_may_have_ten_thousand_vms(story: Story) -> None:
    agent = SimulatedAgent(story.luc, "h1")
    context = Context(agent, Caller("anna", None, frozenset(Permission)), ignore)
    fleet = agent.run(ve_files.fleet_from(context, None, VeFile(f"{TEXT}count = 2\n"), 10_000))
    assert len(fleet.ve.vms) == 10_000


def test_a_short_file_cannot_describe_more_than_an_agent_takes(story: Story) -> None:
    text = f"{TEXT}count = 2000\n[constraints]\nplasma = 'ban($ALL_VMS, {{@h1}});'\n"
    with pytest.raises(InputError, match="too large"):
        story.do(requests.Plan(file=VeFile(text)))


def test_the_loop_goes_on_while_a_file_is_parsed(monkeypatch: pytest.MonkeyPatch) -> None:
    served = threading.Event()

    def slowly(text: str, **how: Any) -> VirtualEnvironment:
        assert served.wait(60.0)
        return parse_ve(text, **how)

    async def both() -> VirtualEnvironment:
        asyncio.get_running_loop().call_soon(served.set)
        return await ve_files.ve_from(Context(None, Caller.local(0), ignore), None, VeFile(TEXT))

    monkeypatch.setattr(ve_files, "parse_ve", slowly)
    assert asyncio.run(both()) == SHOP


def test_apply_refuses_when_another_command_came_first(story: Story) -> None:
    story.do(requests.Run(SHOP))
    proposal = story.do(requests.Plan(file=MORE))
    client, more = Client(story.luc), parse_ve(MORE.text)
    # Both look at the same record. The second one waits for the lock.
    first = client.tell("h1", ENVIRONMENTS, lambda c: TagVe(c, "shop", ("frozen",)))
    simulation, records = story.luc.simulation, story.luc.registry.records
    assert simulation.run(simulation.now_s + 60.0, stop=lambda: records["ve/shop"].holder == "h1")
    second = client.tell("h2", ENVIRONMENTS, lambda c: ApplyVe(c, more, proposal.plan, proposal.revision))
    assert not client.wait(first, 60.0).error
    assert "shop has changed since the plan was made" in client.wait(second, 60.0).error
    with pytest.raises(Refused, match=f"not {proposal.revision}"):
        story.do(requests.Apply(more, proposal.plan, revision=proposal.revision))
    assert (len(story.record.vms), story.record.tags) == (1, ("frozen", "prod"))


def test_nothing_is_deleted_that_the_user_has_not_seen(story: Story) -> None:
    story.do(requests.Run(SHOP))
    story.do(requests.Launch("mini", "late", tags=("prod",)))
    with pytest.raises(Refused, match="the tags now also select late"):
        story.do(requests.Delete(tags=("prod",), confirmed=("shop",)))
    with pytest.raises(InputError, match="no VM or VE is named"):
        story.do(requests.Delete())
    assert len(story.luc.fleet.running()) == 2


@pytest.mark.parametrize("meanwhile", [requests.Delete("db"), requests.TagVe("db", remove=("test",))])
def test_a_selection_spares_what_has_left_it_before_its_turn(
    story: Story, monkeypatch: pytest.MonkeyPatch, meanwhile: requests.Request[Any]
) -> None:
    """Once the VE db is gone, its name is short for shop.db."""
    story.do(requests.Run(SHOP))
    story.do(requests.Launch("mini", "db", tags=("test",)))
    seen = [from_json(story.luc.registry.records["ve/db"].value, VirtualEnvironment)]
    story.do(meanwhile)
    running = {*story.luc.fleet.running()}
    monkeypatch.setattr(selection, "documents_of", lambda *_: asyncio.sleep(0, seen))
    for kind in (requests.Delete, requests.Kill, requests.Reboot, requests.Checkpoint, requests.Start):
        (outcome,) = story.do(kind(tags=("test",)))
        assert (outcome.vm, outcome.ok) == ("db", False)
    assert {*story.luc.fleet.running()} == running


def test_a_rule_that_a_program_gives_only_to_its_vm_still_binds_it(story: Story) -> None:
    ban = Constraint("ban", (DB.id,), ("h1",))
    story.do(requests.Run(replace(SHOP, vms=(replace(DB, constraints=(ban,)),))))
    assert story.record.vms[0].constraints == (ban,)
