"""`luc set` against simulated hosts."""

import asyncio
import json
import shlex
from pathlib import Path

import pytest

from lucos.api import requests
from lucos.common.errors import Refused, Stale
from lucos.model.ve.edits import DiskEdit, Edits
from lucos.model.vefile import VeFile
from lucos.resources.schedulers.strategies import SchedulerSettings
from lucos.simulator import SimulatedCluster
from lucos.simulator.agent import SimulatedAgent as DirectAgent
from support.simulated_agent import SimulatedAgent

WEB = '[ve]\nname = "shop"\nimage = "mini"\n[network]\n[[vm]]\nname = "web"\ncount = 2\n'
SHOP = WEB + '# Orders\n[[vm]]\nname = "db"\ncdrom = ""\n'


@pytest.fixture
def sh(luc, tmp_path_factory, monkeypatch):
    monkeypatch.chdir(folder := tmp_path_factory.mktemp("set"))
    agent = SimulatedAgent(folder / "s", SchedulerSettings())
    monkeypatch.setenv("LUC_SOCKET", str(folder / "s"))
    (folder / "shop.luc").write_text(SHOP)
    (folder / "web.luc").write_text(WEB)
    (folder / "fresh.luc").write_text(SHOP + 'disk = "fresh"')

    def typed(line, fails=False):
        ran = luc(*shlex.split(line))
        assert bool(ran.code) == fails, ran.out + ran.err
        if "--file" in line:
            (folder / "now.luc").write_text(ran.out)
        return json.loads(ran.out) if "json" in line else ran.out + ran.err

    try:
        typed("run shop.luc")
        yield typed
    finally:
        agent.close()


def test_a_running_vm_gets_and_loses_its_downtime_limit(sh):
    assert "write 50 or more" in sh("set db --downtime-max-ms 5", fails=True)
    assert "reboot" not in sh("set db --downtime-max-ms 3000")
    assert "may pause it for 3000 ms" in sh("info db")
    assert "3000" in sh("set db")
    assert "downtime_max_ms = 3000" in sh("info shop --file")
    sh("set db --downtime-max-ms 0")
    assert "downtime_max_ms" not in sh("info db --format json")["spec"]
    sh("apply now.luc --yes")
    assert sh("info db --format json")["spec"]["downtime_max_ms"] == 3000
    sh("launch mini till --downtime-max-ms 100")
    assert "downtime_max_ms = 100" in sh("info till --file")


def test_a_file_from_windows_comes_back_with_only_its_edits(sh):
    rules = "[constraints]\nplasma = '''\nroot( db);\n'''  # Auf\u200clage\n\n"
    text = f'{SHOP}memory = "96M"  # measured\n{rules}'.replace("\n", "\r\n")
    Path("shop.luc").write_bytes(text.encode())
    sh("fmt shop.luc")
    sh("apply shop.luc --yes")
    sh("set db --memory 128m --yes")
    assert sh("info shop --file") == text.replace("96M", "128M").replace("( db", "(db")


def test_a_vm_grows_after_a_question_and_a_reboot(sh):
    grow = "set db --memory 256m --cpu 2 --disk 100g"
    assert "96 -> 256" in sh(f"{grow} --dry-run")
    assert "cannot be undone" in sh(grow, fails=True)
    assert sh("info shop --file").strip() == SHOP.strip()
    assert "luc reboot shop.db" in sh(f"{grow} --yes")
    assert sh("info db --format json")["spec"]["memory_mib"] == 96
    assert "96 -> 256" in sh("set db")
    sh("set db --reboot")
    spec = sh("info db --format json")["spec"]
    assert (spec["memory_mib"], spec["cpu"], spec["disk_gib"]) == (256, 2, 100)


@pytest.mark.slow
def test_no_edit_undoes_another_command_and_an_old_file_shows_what_it_undoes(sh):
    for line in (
        *("disk create data --size 1", "disk attach data db", "disk resize data 2", "cdrom insert db iso"),
        *("ve tag shop prod", "rm shop.web1 --yes", "stop web2", "set web2 --memory 128m"),
        "set db --publish 80:8080 --allow tcp/8080 -y",
        "set db --restart --backup 6h,keep_daily=7 --notes 'Ask Anna'",
        "set shop --backup keep_last=2",
    ):
        sh(line)
    assert [row["id"] for row in sh("ps --format json")] == ["shop.db"]
    shown = sh("set shop")
    for text in ("2 GiB", "128 MiB", "every 6 h", "2 last, 7 daily", "Ask Anna", "port 80", "on-failure"):
        assert text in shown
    assert all(text in sh("info shop --file") for text in ("# Orders", '"iso"', '"prod"'))
    assert sh("plan now.luc --keep-stopped --format json")["diff"] == []
    fields = {change["field"] for change in sh("plan shop.luc --format json")["diff"]}
    assert fields >= {"disk data", "notes", "backup", "publish 80", "allow", "restart"}
    sh("set db --unpublish 80 --no-firewall --restart never --backup off --notes '' --detach-disk data")
    assert not any(text in sh("set db") for text in ("port", "tcp", "6 h", "Anna", "data"))


@pytest.mark.slow
def test_protection_holds_on_every_path(sh):
    sh("checkpoint create shop")
    sh("checkpoint restore shop --yes")
    sh("ve tag shop prod")
    sh("set db --protect")
    sh("apply shop.luc --yes")
    assert "cannot be protected" in sh("apply fresh.luc --yes", fails=True)
    sh("stop shop")
    sh("run shop.luc")
    sh("set db --disk data=1g --yes")
    old = next(row["id"] for row in sh("trash ls --format json") if row["name"] == "shop.db")
    for line in (
        *("rm db", "rm shop", "rm --tag prod", "rm shop --keep-disks", "apply web.luc", "apply shop.luc"),
        *("checkpoint restore shop", "trash restore ve shop", f"trash restore disk {old}"),
        "set db --detach-disk data",
    ):
        assert "shop.db is protected" in sh(f"{line} --yes", fails=True), line
    assert "is protected" in sh("disk detach data", fails=True)
    assert len(sh("ps --format json")) == 3
    sh("rm web1 --yes")
    sh("set db --no-protect")
    sh("rm shop --yes")


@pytest.mark.slow
def test_rules_that_may_lock_users_out_need_a_confirmation(sh):
    assert "blocks ssh" in sh("set db --allow tcp/80", fails=True)
    assert "blocks every port" in sh("set db --allow tcp/22", fails=True)
    sh("set db --allow tcp/22 --yes")
    sh("set db --allow tcp/80")
    assert "blocks ssh" in sh("set db --disallow tcp/22", fails=True)


@pytest.mark.slow
def test_bad_values_name_the_allowed_values(sh):
    for options, text in {
        "--cpus 0": "from 1 to 255",
        "--memory 8": "512m or 2g",
        "--disk a.b=1": "1 to 20 letters",
        "--publish 70000": "from 1 to 65535",
        "--publish 80/sctp": "one of tcp, udp",
        "--unpublish 80": "its ports are: none",
        "--allow ssh": "such as tcp/22",
        "--add-nic Office": "1 to 10 of a-z",
        "--add-nic office,speed=1": "lan, address, gateway",
        "--add-nic office,address=x": "192.0.2.50/24",
        "--remove-nic 3": "has no NIC 3",
        "--allow 22": "--allow must be",
        "--disk +10g": "the new total",
        "--add-nic office,tag=20": "luc lan add",
        "--attach-disk dta --dry-run": "there is no disk dta",
        "--backup often": '"6 h"',
    }.items():
        assert text in sh(f"set db {options}", fails=True)
    for name in ("shop.db", "shop"):
        assert "--disk SIZE" in sh(f"disk resize {name} 3", fails=True)


@pytest.mark.slow
def test_a_schedule_without_its_target_does_not_pass_in_silence(sh):
    assert "luc backup target ls" in sh("set db --backup target=nsa", fails=True)
    assert "backup off" in sh("set db")
    assert "shop gets no backups" in sh("set db --backup daily")
    sh("info shop --file")
    assert "shop gets no backups" in sh("plan now.luc")


@pytest.mark.slow
def test_the_name_of_a_launched_vm_shows_its_details(sh):
    sh("launch mini wiki --disk 2g")
    sh("set wiki --notes 'Ask Anna'")
    assert all(text in sh("info wiki") for text in ("ve wiki", "mac address", "Ask Anna"))
    assert sh("info wiki --format json")["kind"] == "ve"
    assert "2 GiB or more" in sh("set wiki --disk 1g", fails=True)


@pytest.mark.slow
def test_concurrent_edits_lose_nothing():
    cluster = SimulatedCluster.small(1, 2)
    cluster.settle()
    agent = DirectAgent(cluster, "h1")

    async def story():
        await agent.call(requests.Run(file=VeFile(SHOP)))
        await agent.call(requests.CreateDisk("e", 1))
        seen = await agent.call(requests.GetSettings("db"))
        edits = [requests.Edit("db", Edits(disks=(DiskEdit(name, 1),), protected=True)) for name in "abcd"]
        await asyncio.gather(*map(agent.call, [*edits, requests.AttachDisk("e", "shop.db")]))
        (db,) = (await agent.call(requests.GetSettings("db"))).vms
        assert sorted(disk.name for disk in db.disks) == [*"abcde"]
        with pytest.raises(Stale):
            await agent.call(requests.Edit("db", Edits(cpu=2), revision=seen.revision))
        for request in (requests.DeleteImage("shop.db"), requests.RevertImage("a+disk@1")):
            with pytest.raises(Refused, match="is protected"):
                await agent.call(request)

    agent.run(story())
