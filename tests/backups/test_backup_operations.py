"""The operations on backups, on a simulated host with a real target. Its disks have no data to send."""

import asyncio
import base64
import shutil
from contextlib import closing
from functools import partial

import pytest
from msgspec.structs import replace

from lucos.access.orders import managed
from lucos.access.owners import stock
from lucos.actors.disks import ListDisks
from lucos.actors.ports import HYPERVISOR
from lucos.agent.catalog import answer
from lucos.api import requests
from lucos.api.backups import OF_CLUSTER
from lucos.api.web import Role
from lucos.backups.control import cluster_backup, health, runner, service
from lucos.backups.operations import restore, settings, snapshots, upkeep
from lucos.cli.main import main
from lucos.common.errors import AlreadyExists, InputError, OperationFailed, Refused, UnknownObject
from lucos.control import backup_targets as registry
from lucos.control.context import Caller, Context, Permission
from lucos.environments.records.checkpoints import FOR_BACKUP
from lucos.environments.workflows.checkpoint import SnapshotVms
from lucos.images.blobs import Blobs
from lucos.images.blobs.catalogue import Catalogue
from lucos.model import Node
from lucos.model.events import EventKind
from lucos.model.ve.backup import Schedule
from lucos.model.vefile import VeFile
from lucos.simulator import SimulatedCluster
from lucos.simulator.agent import SimulatedAgent
from lucos.storage import protocol
from lucos.storage.backups.images import sources
from lucos.storage.backups.restores import Following
from lucos.storage.repository import Repository, Target, new_key, sessions
from support.images.backups import flip
from support.images.memory_store import MemoryStore
from support.images.simulated_backups import SPACE_BYTES, at_once, disk_service, nobody

FILE = VeFile('[ve]\nname = "shop"\nimage = "mini"\ntags = ["prod"]\n[[vm]]\nname = "db"\n')


class Host:
    def __init__(self, nas):
        self.luc, self.nas = SimulatedCluster.small(1, 1, disks_stay=True), nas
        self.luc.settle()
        self.events = []
        self.do(requests.Run(file=FILE))
        self.key = self.do(requests.AddTarget("nas", str(nas)))

    def run(self, work):
        agent = SimulatedAgent(self.luc, "h1")
        files = {"ca": str(self.nas.with_name("ca.pem")), "keyring": str(self.nas.with_name("keyring"))}
        agent.config = replace(agent.config, security=replace(agent.config.security, **files))
        agent.events.record = self.events.append
        return agent.run(work(agent))

    def do(self, request):
        return self.run(lambda agent: agent.call(request))

    def run_schedules(self, for_s=35.0):
        """Each time with a new runner, as after a restart."""

        async def work(agent):
            backups = runner.BackupRunner(agent)
            agent.controllers.start(backups)
            await asyncio.sleep(for_s)
            agent.controllers.close()

        self.run(work)

    def open(self):
        return Repository.open(Target(str(self.nas), self.key))

    def prune(self):
        context = partial(Context, caller=runner.SCHEDULER, emit=nobody)
        return self.run(lambda agent: upkeep.prune_by_schedules(context(agent), "nas"))

    def seals(self):
        async def work(agent):
            await asyncio.sleep(10.0)
            return await agent.runtime.ask(HYPERVISOR, ListDisks, 10.0)

        return [seal for disk in self.run(work).disks for seal in disk.seals]

    def trouble(self):
        return self.do(requests.Ps())[0].backup

    def findings(self):
        return [each.text for each in self.run(health.examine_backups)]


@pytest.fixture
def following():
    return []


@pytest.fixture
def host(tmp_path, monkeypatch, following):
    monkeypatch.setattr(service, "in_thread", at_once)
    monkeypatch.setattr(service, "ask_service", partial(disk_service, following))
    for module in (settings, restore):
        monkeypatch.setattr(module, "hosts_without", nobody)
    host = Host(tmp_path / "nas")
    for name in ("ca.pem", "ca.key", "keyring"):
        (tmp_path / name).write_text(f"the {name}")
    return host


def test_the_backup_of_the_cluster_gives_a_stolen_host_no_key(host):
    (made,) = host.do(requests.RunBackup(OF_CLUSTER))
    with host.open() as repository:
        document = repository.document(repository.backup(made.image), cluster_backup.DOCUMENT)
    for name, saved in (("ca.pem", True), ("ca.key", False), ("keyring", False)):
        assert (base64.b64encode(f"the {name}".encode()) in document) == saved


def test_a_schedule_runs_once_also_over_a_restart_and_prunes(host):
    host.do(requests.RunBackup("shop"))
    host.do(requests.RunBackup("shop"))
    host.do(requests.AddSchedule("prod", Schedule(keep_last=1)))
    host.run_schedules()
    made = host.do(requests.Backups())
    assert sorted(row.name for row in made) == [OF_CLUSTER, "shop"]
    host.run_schedules()
    assert host.do(requests.Backups()) == made
    assert not host.do(requests.Checkpoints("shop"))
    assert host.findings() == ["1 VE with a schedule, none late"]
    assert not host.do(requests.VerifyBackups()).damaged
    listings = [host.do(each()) for each in (requests.Operations, requests.Targets, requests.Schedules)]
    assert host.key not in repr((listings, host.events))


def test_a_target_that_has_gone_is_named_and_its_backup_is_made_up(host):
    host.do(requests.AddSchedule("prod", Schedule()))
    assert host.trouble() == "there is no backup to nas yet"
    away = host.nas.rename(host.nas.with_name("away"))
    host.run_schedules()
    assert host.trouble() == "a backup to nas is due, and no host reaches that target"
    assert not host.nas.exists()
    away.rename(host.nas)
    host.run_schedules()
    assert not host.trouble()
    assert len(host.do(requests.Backups("shop"))) == 1


def test_the_daily_scrub_finds_damage_unless_it_is_disabled(host):
    assert host.do(requests.Targets())[0].scrub_days == 30
    (made,) = host.do(requests.RunBackup("shop"))
    flip(next(host.nas.glob("data/*/*")), -1)
    damaged = f"these backups on nas are damaged: {made.image}"
    host.do(requests.AddTarget("nas", str(host.nas), scrub_days=0))
    host.do(requests.AddTarget("nas", str(host.nas)))
    host.run_schedules()
    assert damaged not in host.findings()
    host.do(requests.AddTarget("nas", str(host.nas), scrub_days=7))
    host.run_schedules()
    assert damaged in host.findings()
    assert any(state.cursor for state, _ in host.run(registry.states))


def test_a_restore_overwrites_nothing(host):
    host.do(requests.RunBackup("shop"))
    with pytest.raises(AlreadyExists, match="exists already"):
        host.do(requests.RestoreBackup("shop"))
    assert [each.vm for each in host.do(requests.RestoreBackup("shop", name="test"))] == ["test.db"]


def test_a_ve_that_still_needs_its_target_is_named_and_keeps_it(host, following):
    following.append(Following("image", "id", str(host.nas), "h1", 1 << 30, 3 << 30, ve="shop"))
    assert host.trouble() == "it needs the target nas, from which 2.0 GiB are yet to come"
    with pytest.raises(Refused, match="data of shop is still coming"):
        host.do(requests.RemoveTarget("nas"))
    following[0] = replace(following[0], error="it has gone")
    assert host.findings()[0].endswith("yet to come: it has gone")
    host.do(requests.RemoveTarget("nas"))


def test_a_ve_that_was_removed_during_its_restore_does_not_keep_its_target(host, following):
    following.append(Following("image", "id", str(host.nas), "h1", 1 << 30, 3 << 30, ve="shop"))
    host.do(requests.Delete("shop"))
    told = []
    host.run(lambda agent: agent.call(requests.RemoveTarget("nas"), told.append))
    assert any(each.kind == "warning" and f"keep {host.nas}" in each.text for each in told)
    assert not host.do(requests.Targets())


@pytest.mark.parametrize(
    "old", [FILE.text + "[backup]\nkeep_last = 1\n", "backup.keep_last = 1\n" + FILE.text]
)
def test_no_restore_brings_an_old_schedule_back(host, old):
    def apply(text):
        host.do(requests.Apply(file=VeFile(text), plan=host.do(requests.Plan(file=VeFile(text))).plan))

    def keeps():
        return [row.schedule.keeps for row in host.do(requests.Schedules()) if row.ve == "shop"]

    apply(old)
    host.do(requests.Checkpoint("shop"))
    (first,) = host.do(requests.RunBackup("shop"))
    apply(FILE.text + "[backup]\nkeep_daily = 30\n")
    host.do(requests.Restore("shop"))
    assert keeps() == ["30 daily"]
    host.do(requests.RunBackup("shop"))
    host.do(requests.Delete("shop"))
    host.do(requests.RestoreBackup("shop", backup=first.image))
    assert keeps() == ["30 daily"]


def test_the_newest_checkpoint_is_not_mistaken_for_a_later_backup(host):
    host.do(requests.Checkpoint("shop", note=f"{FOR_BACKUP}another-target"))
    host.do(requests.Checkpoint("shop"))
    host.do(requests.RunBackup("shop"))
    assert "after checkpoint 2, and may have newer data" in host.do(requests.Restore("shop"))[0].note
    host.do(requests.Forget("shop", 2))
    with pytest.raises(Refused, match="backup of shop was requested after checkpoint 1"):
        host.do(requests.Restore("shop"))
    told = []
    (restored,) = host.run(lambda agent: agent.call(requests.Restore("shop", 1), told.append))
    assert "may have newer data" in restored.note
    assert [each.text for each in told if each.kind == "warning"] == [restored.note]
    host.do(requests.Checkpoint("shop"))
    assert not host.do(requests.Restore("shop"))[0].note


def test_a_scheduled_backup_causes_no_warning_at_a_rollback(host):
    host.do(requests.Checkpoint("shop"))
    host.do(requests.AddSchedule("prod", Schedule()))
    host.run_schedules()
    assert "shop" in [row.name for row in host.do(requests.Backups())]
    assert not host.do(requests.Restore("shop"))[0].note


def test_a_restore_of_an_older_backup_says_that_later_ones_may_be_pruned(host):
    def warnings(**how):
        told = []
        host.run(lambda agent: agent.call(requests.RestoreBackup("shop", **how), told.append))
        return " ".join(each.text for each in told if each.kind == "warning")

    host.do(requests.AddSchedule("prod", Schedule(keep_last=1)))
    older, later = (host.do(requests.RunBackup("shop"))[0].image for _ in range(2))
    assert warnings(backup=older, name="test") == (
        "test.db: without cloud-init, the guest keeps its host name, ssh keys and machine id"
    )
    host.do(requests.Delete("shop"))
    assert not warnings()
    host.do(requests.Delete("shop"))
    assert f"--backup {later} --as NAME" in warnings(backup=older)
    host.do(requests.RunBackup("shop"))
    assert later in host.prune().removed


def test_a_new_ve_of_an_old_name_prunes_no_backup_of_the_old_one(host):
    host.do(requests.AddSchedule("prod", Schedule(keep_last=1)))
    old = [host.do(requests.RunBackup("shop"))[0].image for _ in range(2)]
    host.do(requests.Delete("shop"))
    host.do(requests.Run(file=FILE))
    new = [host.do(requests.RunBackup("shop"))[0].image for _ in range(2)]
    assert host.prune().removed == (new[0],)
    rows = host.do(requests.Backups())
    assert [(row.id, row.earlier) for row in rows] == [(old[0], True), (old[1], True), (new[1], False)]
    host.do(requests.Delete("shop"))
    host.do(requests.RestoreBackup("shop", backup=old[1]))
    assert host.prune().removed == (old[0],)


def test_the_daily_prune_spares_what_a_failed_backup_has_sent(host, monkeypatch):
    def fail(*_):
        raise OperationFailed("the line has dropped")

    with monkeypatch.context() as broken, pytest.raises(OperationFailed):  # noqa: PT012
        broken.setattr(Repository, "_publish", fail)
        host.do(requests.RunBackup("shop"))
    assert not host.prune().freed_bytes
    host.do(requests.RunBackup("shop"))
    assert host.prune().freed_bytes


def test_a_prune_that_keeps_waiting_for_a_session_is_named(host):
    with host.open() as repository:
        repository.sessions._begin(sessions.SessionRecord(sessions.Session("a" * 12, "backup", "shop", "h9")))
    host.do(requests.PruneBackups(remove=(host.do(requests.RunBackup("shop"))[0].image,)))
    host.prune()
    assert "the prune of nas frees no space, as it waits for the backup of shop on h9" in host.findings()
    assert host.do(requests.PruneBackups(abandon=("a" * 12,))).freed_bytes
    assert "no space" not in str(host.findings())


def test_a_damaged_manifest_is_listed_and_can_be_removed(host):
    with host.open() as repository:
        lost = repository.write("shop").id
    (host.nas / "backups" / lost).write_bytes(b"")
    (row,) = host.do(requests.Backups())
    assert (row.id, row.damaged) == (lost, True)
    host.do(requests.PruneBackups(remove=(lost,)))
    assert not host.do(requests.Backups())


@pytest.mark.parametrize(("into", "full"), [("pool", "free in the pool default"), ("store", "store has")])
def test_a_restore_needs_space_where_its_data_goes(host, monkeypatch, into, full):
    async def job(_agent, _name, request):
        raise Refused(f"it goes to the {request('1').into}")

    async def all_upgraded(_):
        return into == "pool"

    made, blobs = host.do(requests.RunBackup("shop"))[0].image, Blobs([MemoryStore()])
    blobs.write(blob := blobs.create(), 0, b"x" * 30 * SPACE_BYTES)
    Catalogue(blobs).add("db", blob)
    with host.open() as repository, closing(blobs):
        ve = repository.document(repository.backup(made), "ve")
        large = repository.write("shop", sources(blobs, {host.do(requests.Ps())[0].id: "db"}), {"ve": ve}).id
    monkeypatch.setattr(restore, "job", job)
    monkeypatch.setattr(restore, "all_upgraded", all_upgraded)
    with pytest.raises(Refused, match=f"goes to the {into}"):
        host.do(requests.RestoreBackup(backup=large, name="test", force=into == "store"))
    monkeypatch.setattr(Node, "drive_room_mib", 1)
    with pytest.raises(Refused, match=full):
        host.do(requests.RestoreBackup(backup=large, name="test"))
    with pytest.raises(Refused, match=f"goes to the {into}"):
        host.do(requests.RestoreBackup(backup=large, name="test", force=True))


def test_a_restore_waits_for_a_slow_copy_and_reports_a_stalled_one(host, following, monkeypatch):
    monkeypatch.setattr(restore, "OUTAGE_S", 40.0)
    following.append(Following("a+aside", "1", "/nas", "h1", 0, 9, "its pool is nearly full", "shop", "pool"))

    async def wait(until_bytes, agent):
        context = Context(agent, caller=runner.SCHEDULER, emit=nobody)
        waiting = asyncio.ensure_future(restore._wait_in_pools(context, "shop", {"a+aside"}))
        for done_bytes in range(until_bytes + 1):
            await asyncio.sleep(10.0)
            assert not waiting.done()
            following[0] = replace(following[0], done_bytes=done_bytes)
        await waiting

    with pytest.raises(OperationFailed, match="stalled: its pool is nearly full"):
        host.run(partial(wait, 4))
    host.run(partial(wait, 9))


def test_a_target_stays_append_only_and_takes_its_checkpoints_with_it(host):
    host.do(requests.AddTarget("nas", str(host.nas), append_only=True))
    host.do(requests.AddTarget("nas", str(host.nas)))
    assert host.do(requests.Targets())[0].append_only
    text = (
        FILE.text.replace("shop", "safe")
        + '[reliability]\nrestart = "on-failure"\nrestart_from = "checkpoint"'
    )
    host.do(requests.Run(file=VeFile(text)))
    for _ in range(2):
        host.do(requests.RunBackup("safe"))
        assert len(host.do(requests.Checkpoints("safe"))) == 1, "a failover starts from it"
    host.do(requests.RemoveTarget("nas"))
    assert not host.do(requests.Checkpoints("safe"))


def failing(monkeypatch, *errors):
    """The next backup jobs fail. Returns the requests of all jobs."""
    asked, ask = [], service.ask_service

    async def ask_service(agent, request, *more):
        if isinstance(request, protocol.BackUp):
            asked.append(request)
            for error in errors[len(asked) - 1 :][:1]:
                raise error
        return await ask(agent, request, *more)

    monkeypatch.setattr(service, "ask_service", ask_service)
    return asked


def test_a_backup_seals_again_if_its_disk_has_left(host, monkeypatch):
    (first,) = host.do(requests.RunBackup("shop"))
    asked = failing(monkeypatch, UnknownObject("the disk has migrated"))
    host.do(requests.RunBackup("shop"))
    assert [(it.parent, it.hosts["shop.db"].name) for it in asked] == [(first.image, "h1")] * 2
    assert asked[0].disks != asked[1].disks
    assert not host.seals()
    assert EventKind.BACKUP_FAILED not in {each.kind for each in host.events}


def test_seals_end_with_a_failed_backup_or_after_its_agent_has_crashed(host, monkeypatch):
    failing(monkeypatch, OperationFailed("the target is full"))
    with pytest.raises(OperationFailed):
        host.do(requests.RunBackup("shop"))
    assert not host.seals()

    async def crash(agent):
        context = Context(agent, runner.SCHEDULER, nobody)
        async with registry.turn(agent, "nas", "shop", "a backup", nobody):
            seal = partial(
                SnapshotVms, ve="shop", vms=(), note=f"{FOR_BACKUP}nas", time_s=1.0, temporary=True
            )
            await managed(context, seal, {"shop"})
            await snapshots.forget_abandoned(context)

    host.run(crash)
    assert host.seals()
    host.run_schedules()
    assert not host.seals()


def test_another_cluster_needs_the_key_and_gets_the_records(host):
    host.do(requests.AddSchedule("prod", Schedule()))
    receiver = host.do(requests.AddReceiver("chat", "http://127.0.0.1/hook", test=False))
    far = str(host.nas.with_name("far"))
    host.do(requests.AddTarget("far", far, host.key))
    (saved,) = host.do(requests.RunBackup(OF_CLUSTER, "nas"))
    access, ours = host.do(requests.ShowTargetKey("nas")), host.do(requests.Backups(target="nas"))
    host.luc = SimulatedCluster.small(1, 1)
    host.luc.settle()
    with pytest.raises(InputError, match="has backups already"):
        host.do(requests.AddTarget("nas", str(host.nas)))
    assert host.do(requests.RestoreLuc(access, saved.image)) == ["shop"]
    with pytest.raises(Refused, match="wrong key"):
        host.do(requests.AddTarget("nas", str(host.nas), new_key()))
    assert [(row.address, row.runner) for row in host.do(requests.Targets())] == [
        (far, ""),
        (str(host.nas), "h1"),
    ]
    assert host.do(requests.Backups(target="nas")) == [replace(row, foreign=True) for row in ours]
    assert [row.tag for row in host.do(requests.Schedules())] == ["", "", "prod"]
    assert host.do(requests.Receivers()) == [receiver]


def test_after_a_drill_the_restore_asks_which_backup_and_names_it(host):
    host.do(requests.RunBackup("shop"))
    production, drill = host.luc, SimulatedCluster.small(2, 1, disks_stay=True)
    drill.settle()
    host.luc = drill
    host.do(requests.AddTarget("nas", str(host.nas), host.key))
    for request in requests.RestoreBackup("shop"), requests.RunBackup("shop"), requests.Delete("shop"):
        host.do(request)
    host.luc = production
    newest = host.do(requests.RunBackup("shop"))[0].image
    host.luc = drill
    with pytest.raises(Refused, match=f"several clusters .* {newest} of .* from this cluster"):
        host.do(requests.RestoreBackup("shop"))
    (restored,) = host.do(requests.RestoreBackup("shop", backup=newest))
    assert restored.note.startswith(f"from the backup {newest} of ")
    assert restored.note.endswith(f"UTC (cluster {host.do(requests.Backups('shop'))[-1].luc}, host h1)")


def test_a_laptop_lists_verifies_and_prunes(host, tmp_path, capsys):
    first, second = (host.do(requests.RunBackup("shop"))[0].image for _ in range(2))
    copy = shutil.copytree(host.nas, tmp_path / "copy")
    (tmp_path / "key").write_text(f"{host.key.lower()}\r\n", encoding="utf-16")

    def luc(*words):
        with pytest.raises(SystemExit, match=r"^0$"):
            main(["backup", *words, "--target", str(copy), "--key-file", str(tmp_path / "key")])
        return capsys.readouterr().out

    assert "none damaged" in luc("verify")
    luc("prune", "--keep-last", "1", "--dry-run")
    assert first in luc("ls", "shop")
    assert "deleted 1 backup" in luc("prune", "--keep-last", "1", "--yes")
    assert [each in luc("ls") for each in (first, second)] == [False, True]


def test_a_restored_cluster_keeps_each_name_for_its_owner(host, monkeypatch):
    def ask(owner, request):
        caller = Caller(owner, None, frozenset((Permission.LOOK, Permission.OPERATE)))

        def work(agent):
            me = replace(agent.config.agent, state_dir=str(host.nas.with_name("state")))
            agent.config = replace(agent.config, agent=me)
            return answer(Context(agent, caller, nobody), request)

        return host.run(work)

    monkeypatch.setattr(stock, "_catalogue", lambda _: ({}, {"mini"}))
    for owner in ("anna", "bob"):
        host.do(requests.AddUser(owner, Role.OPERATE))
        host.do(requests.SetQuota(owner))
    disk = '[[disk]]\nname = "data"\nvm = "db"\nsize_gib = 1\n'
    ask("anna", requests.Run(file=VeFile(FILE.text.replace("shop", "wiki") + disk)))
    for name in ("given", "unsaved"):
        ask("anna", requests.Launch("mini", name))
    (saved,) = host.do(requests.RunBackup(OF_CLUSTER))
    host.do(requests.Give("given", "bob"))
    host.do(requests.Launch("mini", "later"))
    for name in ("wiki", "given", "later"):
        host.do(requests.RunBackup(name))
    access = host.do(requests.ShowTargetKey("nas"))

    host.luc = SimulatedCluster.small(1, 1, disks_stay=True)
    host.luc.settle()
    host.do(requests.RestoreLuc(access, saved.image))
    launches = [requests.Launch("mini", name) for name in ("shop", "Wiki", "later", "unsaved")]
    for request in (*launches, requests.CreateDisk("data", 1)):
        with pytest.raises(AlreadyExists, match="is taken"):
            ask("bob", request)
    ask("anna", requests.Launch("mini", "unsaved"))
    for name in ("wiki", "given"):
        host.do(requests.RestoreBackup(name))
    assert {row.name for row in ask("anna", requests.Ves())} == {"wiki", "unsaved"}
    assert [row.name for row in ask("anna", requests.Disks())] == ["data"]


def test_backups_follow_a_rename_and_ignore_a_new_ve_with_the_old_name(host):
    def file(name, keep):
        vm = '[[vm]]\nname = "db"\nuuid = "6f1c1b52-0000-4000-8000-000000000001"\n'
        return VeFile(f'[ve]\nname = "{name}"\nimage = "mini"\n[backup]\nkeep_last = {keep}\n{vm}')

    def back_up(name, count):
        return [host.do(requests.RunBackup(name))[0].image for _ in range(count)]

    def listed(name):
        return [row.id for row in host.do(requests.Backups(name))]

    deleted = back_up("shop", 3)
    host.do(requests.Delete("shop"))
    host.do(requests.Run(file=file("test", 2)))
    own = back_up("test", 2)
    host.do(requests.Rename("test", "shop", restart=True))
    host.do(requests.Rename("shop.db", "pg", restart=True))
    assert not host.trouble()
    host.do(requests.Run(file=file("test", 1)))  # even with the same UUID
    others = back_up("test", 2)
    host.prune()
    assert (listed("shop"), listed("test")) == (deleted + own, others[1:])
    host.do(requests.Delete("shop"))
    (restored,) = host.do(requests.RestoreBackup("shop"))
    assert (restored.vm, own[-1] in restored.note) == ("shop.pg", True)
    own += back_up("shop", 1)
    host.prune()
    assert listed("shop") == deleted + own[1:]


def slow_down(monkeypatch, is_slow, for_s):
    quick = service.ask_service

    async def slow(agent, request, _silence_s=None):
        if isinstance(request, protocol.BackupJobs):
            return {}
        await asyncio.sleep(for_s if is_slow(request) else 0)
        return await quick(agent, request)

    monkeypatch.setattr(service, "ask_service", slow)


@pytest.mark.parametrize(
    ("command", "wait"),
    [
        (requests.RunBackup("shop"), "another backup of shop to nas on h1"),
        (requests.PruneBackups("nas"), "another prune of nas on h1"),
        (requests.Rename("shop", "store", restart=True), ""),
    ],
)
def test_a_command_waits_for_scheduled_work(host, monkeypatch, command, wait):
    slow_down(monkeypatch, lambda it: isinstance(it, protocol.BackUp | protocol.PruneBackups), 90.0)
    host.do(requests.AddSchedule("prod", Schedule()))
    told = []

    async def story(agent):
        agent.controllers.start(runner.BackupRunner(agent))
        await asyncio.sleep(30.0)
        await agent.call(command, told.append)
        agent.controllers.close()

    host.run(story)
    assert not wait or f"waiting for {wait}" in [event.text for event in told]
    assert not host.trouble()


def test_a_cancelled_backup_is_no_failure(host, monkeypatch):
    slow_down(monkeypatch, lambda it: isinstance(it, protocol.BackUp), 90.0)

    async def story(agent):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(agent.call(requests.RunBackup("shop")), 30.0)
        await asyncio.sleep(10.0)

    host.run(story)
    assert not host.trouble()


def test_long_backups_do_not_starve_the_others(host, monkeypatch):
    for name in ("big1", "big2"):
        host.do(requests.Launch("mini", name, tags=("prod",)))
    slow_down(monkeypatch, lambda it: getattr(it, "name", "").startswith("big"), 36_000.0)
    host.do(requests.AddSchedule("prod", Schedule()))
    host.run_schedules(runner.LONG_S + 60.0)
    assert sorted(row.name for row in host.do(requests.Backups())) == [OF_CLUSTER, "shop"]
