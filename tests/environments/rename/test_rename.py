"""`luc rename` on simulated agents, under the invariants of volumes."""

import asyncio
from functools import partial

import pytest

from lucos.agent.tables import TABLES
from lucos.api import requests
from lucos.environments.backups.records import TESTS, State
from lucos.environments.cluster_rules.record import CLUSTER_RULES
from lucos.environments.publishing.ports import PUBLISHED
from lucos.environments.records.undo_log import PARKED
from lucos.environments.rename.intent import RENAMES
from lucos.environments.vefile.recorded import recorded_file
from lucos.model.rules.script import ClusterRule, ClusterRules
from lucos.model.rules.terms import Bar
from lucos.model.ve.edits import Edits
from lucos.model.ve.rename import LikelyRename
from lucos.model.vefile import VeFile
from lucos.registry.encoding import write
from lucos.registry.table import Owner
from support.history.scripted import Script

SHOP = """# the shop
[ve]
name = "shop"
image = "mini"
[reliability]
restart = "on-failure"
[network]
subnet = "10.9.0.0/24"
[[vm]]
name = "db"  # has the orders
address = "10.9.0.50"
allow = ["tcp/5432 from ve:shop"]
[[vm]]
name = "web"
count = 2
[[disk]]
name = "orders"
vm = "db"
size_gib = 1
[[publish]]
port = 8080
to = "web:80"
[constraints]
plasma = "spread({db, web1});"
"""
REPORTS = """[ve]
name = "reports"
image = "mini"
after = ["shop"]
[network]
allow = ["tcp/80 from ve:shop"]
[[vm]]
name = "app"
[[publish]]
port = 8081
to = "app:80"
"""


def simple(name, vm="x", more=""):
    return f'[ve]\nname = "{name}"\nimage = "mini"\n{more}\n[[vm]]\nname = "{vm}"\n'


class Story(Script):
    def __init__(self, *files):
        super().__init__()
        self.pass_time(1.0)
        for text in files:
            self.do(requests.Run(file=VeFile(text)))
        self.write()

    def do(self, request, *back):
        answer = self.type(request.op, request, back)
        assert answer.ok, answer.error
        return answer.result

    def renames(self, target, name):
        return self.do(requests.Rename(target, name, restart=True))

    def applies(self, text):
        proposal = self.do(requests.Plan(file=VeFile(text)))
        self.do(requests.Apply(None, proposal.plan, file=VeFile(text)))
        return proposal

    def writes(self, vm):
        return next(disk.data.writes for _, disk in self.invariants.in_use() if disk.volume == vm)

    def matches_its_file(self, name):
        proposal = self.do(requests.Plan(file=recorded_file(self.ves()[name])))
        return not (proposal.changes or proposal.pending)


def test_a_ve_takes_everything_along_and_no_record_keeps_the_old_name():
    story = Story(SHOP, REPORTS)
    story.do(requests.Checkpoint("shop", "", True))
    story.do(requests.Restore("shop"), "shop.db", "shop.web1", "shop.web2", "orders+disk")
    story.write()
    registry, state = story.luc.registry, State("nas", "shop")
    registry.answer("h1", write(state.key, state, 0)(1), 0.0)
    # A boot test's VE cannot be renamed, and parked checkpoints are those of a deleted VE.
    for table in {it for it in TABLES if it.owner in (Owner.VE, Owner.DISK)} - {TESTS, PARKED}:
        assert any(map(table.owns, registry.records)), f"this story needs a record in {table.prefix}"
    before, written = story.ves()["shop"], story.writes("shop.db")
    assert story.renames("shop", "store").references == ("reports",)
    after = story.ves()["store"]
    assert written <= story.writes("store.db")
    assert [(vm.uuid, vm.interface) for vm in after.vms] == [(vm.uuid, vm.interface) for vm in before.vms]
    assert after.source == SHOP.replace('shop"', 'store"')
    assert recorded_file(story.ves()["reports"]).text == REPORTS.replace("shop", "store")
    assert story.matches_its_file("store")
    story.pass_time(10.0)
    stored = {key: record.value.decode() for key, record in story.luc.registry.records.items()}
    kept = [key for key, text in stored.items() if "shop" in key + text.replace("# the shop", "")]
    assert not [key for key in kept if not key.startswith(("operation/", "claimed/"))]
    assert not [name for name in (*story.store.images, *story.store.writers) if "shop" in name]
    assert "ve:store" in stored[PUBLISHED.key()]
    volumes = "store.db", "store.web1", "store.web2", "orders+disk"
    story.do(requests.Undo("store"), *volumes)
    story.do(requests.Restore("store"), *volumes)
    assert sorted(story.fleet.running()) == ["reports.app", *volumes[:3]]


def test_one_vm_of_a_group_is_renamed_while_the_others_run():
    story = Story(SHOP)
    assert story.renames("web1", "front").restarts == ("shop.web1",)
    (db,) = story.fleet.lives("shop.db")
    assert {*db.spec.constraints[0].vms} == {"shop.db", "shop.front"}
    assert story.ves()["shop"].publish[0].vms == ("shop.front", "shop.web2")
    assert story.matches_its_file("shop")


def test_a_terabyte_is_neither_uploaded_nor_replicated_again():
    story = Story(simple("wiki", "wiki", 'durability = "replicated"'))
    ((_, disk),) = story.invariants.in_use()
    disk.data.written += 1 << 20
    replica = disk.replica
    assert story.renames("wiki", "staging").vms == {"wiki.wiki": "staging.staging"}
    assert (disk.vm, disk.unsaved_mib >> 20, replica.in_sync) == ("staging.staging", 1, True)
    assert story.store.replicas == {"staging.staging": replica}


@pytest.mark.parametrize("writes", range(1, 28))
@pytest.mark.parametrize("fault", ["agent", "off", "cut", "quorum"])
@pytest.mark.sample(2)
def test_an_interrupted_rename_ends_by_itself(fault, writes):
    story = Story(simple("a", more='[reliability]\nrestart = "on-failure"'))
    story.do(requests.Checkpoint("a"))
    story.write()
    home, written = story.fleet.where("a.x"), story.writes("a.x")
    outage = [partial(setattr, story.luc.registry, "unavailable", each) for each in (True, False)]
    no_quorum = partial(story.trouble, "no quorum", *outage, 20.0)
    story.at_write(writes, no_quorum if fault == "quorum" else partial(story.fault, home, fault, 150.0))
    story.type("rename", requests.Rename("a", "b", restart=True), host=home)
    story.pass_time(70.0)
    (name,) = story.ves()
    assert [*story.fleet.running()] == [f"{name}.x"], "\n".join(story.lines)
    assert written <= story.writes(f"{name}.x")
    assert [each.ve.name for each in story.checkpoints()] == [name]
    assert not story.records(RENAMES.prefix, bytes)
    story.end()


def test_a_vm_that_restarts_from_its_image_keeps_its_disk_through_an_interrupted_rename():
    story = Story(simple("a", more='[reliability]\nrestart = "on-failure"\nrestart_from = "image"'))
    written, registry = story.writes("a.x"), story.luc.registry
    other = min({*story.members} - {story.fleet.where("a.x")})

    def crash_after_release(key):
        if RENAMES.owns(key) and key not in registry.records:
            story.simulation.schedule(0.0, partial(story.fault, other, "off", 150.0))

    registry.on_write.append(crash_after_release)
    assert not story.type("rename", requests.Rename("a.x", "y", restart=True), host=other).ok
    story.pass_time(30.0)
    assert written <= story.writes("a.y")


def test_neither_name_starts_a_vm_during_the_rename():
    story = Story(simple("a"))
    story.luc.registry.on_write.append(lambda key: key == "ve/b" and story.store.away.update(story.members))
    assert "interrupted" in story.type("rename", requests.Rename("a", "b", restart=True)).error
    story.luc.registry.on_write.pop()
    for name in "ab":
        assert story.type("run", requests.Run(file=VeFile(simple(name)))).error == "Ctrl-C", "it waits"
        assert not story.type("start", requests.Start(name)).ok
    assert not story.fleet.running()
    story.store.away.clear()
    story.pass_time(30.0)
    assert ([*story.ves()], [*story.fleet.running()]) == (["b"], ["b.x"])


def test_a_deleted_ve_keeps_its_trash_while_another_borrows_its_name():
    story = Story(simple("a"), simple("b"))
    written = story.writes("b.x")
    story.do(requests.Delete("b"), "b.x")
    story.renames("a", "b")
    story.renames("b", "a")
    story.do(requests.Undo("b"), "b.x")
    assert written <= story.writes("b.x")
    story.end()


def test_refusals_change_nothing():
    story = Story(SHOP, simple("tmp", more='disk = "fresh"'))
    rules = ClusterRules(rules=(ClusterRule(("h1",), bar=Bar("ban($lab, h1)", "rules:1", ("lab",))),))
    story.type("rules", lambda agent: CLUSTER_RULES.put(agent, "", rules))
    before = story.ves()
    for target, name, why in (
        ("shop", "TMP", "a VE called tmp exists"),
        ("shop", "a b", "cannot be the name of a VE"),
        ("shop", "shop", "has that name already"),
        ("shop", "lab", "the cluster rule"),
        ("shop", "store", "a rename shuts down shop.db"),
        ("db", "Web1", "a VM called shop.web1 exists"),
        ("db", "tmp.db", "a VM stays in its VE"),
        ("db", "", "cannot be the name of a VM"),
        ("tmp", "new", "fresh disk"),
        ("nobody", "new", "no VM or VE is called"),
    ):
        assert why in story.type("rename", requests.Rename(target, name)).error
    assert story.ves() == before


def test_a_vm_that_a_file_has_dropped_comes_back():
    story = Story(SHOP)
    written, before = story.writes("shop.db"), story.ves()["shop"].vms[0]
    edited = SHOP.replace("db", "pg").replace("0.50", "0.51").replace('"orders"', '"other"')
    assert story.applies(edited).renames == (LikelyRename("shop.db", "shop.pg"),)
    story.do(requests.Undo("shop"), "shop.db")
    assert written <= story.writes("shop.db")
    assert story.ves()["shop"].vms[-1].interface.allow == before.interface.allow
    assert not story.applies(SHOP).renames
    assert story.ves()["shop"].vms[0] == before
    story.renames("db", "pg")  # the blank VM is in the trash under that name
    assert written <= story.writes("shop.pg")
    story.end()


def test_a_deleted_vm_comes_back_after_an_edit():
    story = Story(SHOP)
    written = story.writes("shop.db")
    story.do(requests.Delete("db"), "shop.db")
    story.do(requests.Edit("web1", Edits(notes="edited")))
    story.do(requests.Undo("shop"), "shop.db")
    assert written <= story.writes("shop.db")
    assert story.ves()["shop"].vms[0].notes == "edited"


def test_a_checkpoint_keeps_the_hardware_of_a_vm_with_pending_changes():
    story = Story(simple("wiki"))
    story.do(requests.Edit("wiki", Edits(memory_mib=512)))
    story.do(requests.Checkpoint("wiki", "", True))
    story.renames("wiki", "new")
    (checkpoint,) = story.checkpoints()
    assert [(vm.id, vm.memory_mib < 512) for vm in checkpoint.booted] == [("new.x", True)]
    assert "wiki" not in repr((checkpoint, story.ves()))


@pytest.mark.parametrize("delay_s", [0.1, 5.0], ids=["shutdown", "upload"])
@pytest.mark.parametrize(
    ("target", "old", "new", "image"),
    [("a", "a", "b", "b-x"), ("a.x", "a", "b", "b-x"), ("a.x", "a.x", "y", "a-y"), ("a", "a.x", "y", "a-y")],
)
def test_rm_with_keep_disks_follows_a_rename(target, old, new, image, delay_s):
    story = Story(simple("a"))
    for _ in range(30):
        story.write()
    writes = story.writes("a.x")

    async def both(agent):
        removal = asyncio.create_task(agent.call(requests.Delete(target, keep_disks=True)))
        await asyncio.sleep(delay_s)
        await agent.call(requests.Rename(old, new, restart=True))
        return await removal

    answer = story.type("rm and rename", both, ["a.x"])
    assert answer.ok, answer.error
    assert not story.ves()
    assert story.store.find(image).data.writes >= writes
