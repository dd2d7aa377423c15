"""The operations on backups, on a simulated host with a real target. Its disks have no data to send."""

import asyncio
import shutil

import pytest
from msgspec.structs import replace

from lucos.agent.backups import health, of_luc, runner, targets
from lucos.agent.operations.backups import restore, settings
from lucos.api import requests
from lucos.api.backups import OF_LUC
from lucos.cli.main import main
from lucos.errors import AlreadyExists, InputError, LucError, Refused
from lucos.images.backups import Repository, new_key
from lucos.images.service import protocol
from lucos.model.ve.backup import Schedule
from lucos.model.vefile import VeFile
from lucos.simulator import SimulatedLuc
from lucos.simulator.agent import SimulatedAgent

FILE = VeFile('[ve]\nname = "shop"\nimage = "mini"\ntags = ["prod"]\n[[vm]]\nname = "db"\n')


def at_once(work):
    """Virtual time would run away from a thread."""
    done = asyncio.get_running_loop().create_future()
    try:
        done.set_result(work())
    except LucError as error:
        done.set_exception(error)
    return done


async def disk_service(_agent, request, _silence_s=None):
    with Repository.open(request.target) as repository:
        match request:
            case protocol.BackUp():
                return repository.write(request.name, None, request.documents, request.labels)
            case protocol.PruneBackups():
                repository.remove(request.remove)
                return repository.prune()
        return repository.verify(request.backups)


async def nobody(*_):
    return {}


class Host:
    def __init__(self, nas):
        self.luc, self.nas = SimulatedLuc.small(1, 1, disks_stay=True), nas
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
            backups.start()
            await asyncio.sleep(for_s)
            backups.close()

        self.run(work)

    def trouble(self):
        return self.do(requests.Ps())[0].backup

    def findings(self):
        return [each.text for each in self.run(health.examine_backups)]


@pytest.fixture
def host(tmp_path, monkeypatch):
    monkeypatch.setattr(targets, "in_thread", at_once)
    monkeypatch.setattr(targets, "ask_service", disk_service)
    for module in (settings, restore):
        monkeypatch.setattr(module, "hosts_without", nobody)
    host = Host(tmp_path / "nas")
    for name in of_luc.FILES:
        (tmp_path / name).write_text(name)
    return host


def test_a_schedule_runs_once_also_over_a_restart_and_prunes(host):
    host.do(requests.RunBackup("shop"))
    host.do(requests.RunBackup("shop"))
    host.do(requests.AddSchedule("prod", Schedule(keep_last=1)))
    host.run_schedules()
    made = host.do(requests.Backups())
    assert [row.name for row in made] == ["shop", OF_LUC]
    host.run_schedules()
    assert host.do(requests.Backups()) == made
    assert len(host.do(requests.Checkpoints("shop"))) == 1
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


def test_a_restore_overwrites_nothing(host):
    host.do(requests.RunBackup("shop"))
    with pytest.raises(AlreadyExists, match="exists already"):
        host.do(requests.RestoreBackup("shop"))
    assert [each.vm for each in host.do(requests.RestoreBackup("shop", name="test"))] == ["test.db"]


def test_another_luc_needs_the_key_and_gets_the_records(host):
    host.do(requests.AddSchedule("prod", Schedule()))
    receiver = host.do(requests.AddReceiver("chat", "http://127.0.0.1/hook", test=False))
    (saved,) = host.do(requests.RunBackup(OF_LUC))
    access, ours = host.do(requests.ShowTargetKey()), host.do(requests.Backups())
    host.luc = SimulatedLuc.small(1, 1)
    host.luc.settle()
    with pytest.raises(InputError, match="has backups already"):
        host.do(requests.AddTarget("nas", str(host.nas)))
    assert host.do(requests.RestoreLuc(access, saved.image)) == ["shop"]
    with pytest.raises(Refused, match="wrong key"):
        host.do(requests.AddTarget("nas", str(host.nas), new_key()))
    assert host.do(requests.Backups()) == ours
    assert [row.tag for row in host.do(requests.Schedules())] == ["", "prod"]
    assert host.do(requests.Receivers()) == [receiver]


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
