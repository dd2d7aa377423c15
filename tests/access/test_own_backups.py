"""Owners' backups on a real target. The simulated disks have no data to send."""

import asyncio
from functools import partial

import pytest

from lucos.api import requests as r
from lucos.api.web import Role
from lucos.backups.control import service
from lucos.backups.control.messages import AskBackups
from lucos.backups.control.runner import BackupRunner
from lucos.backups.operations import relay, restore, settings
from lucos.common.errors import AlreadyExists, Forbidden, Refused, UnknownObject, Unreachable
from lucos.model.ve.backup import Schedule
from support.images.simulated_backups import at_once, disk_service, nobody
from support.web.owners import add_image, ve_file

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def nas(luc, tmp_path, monkeypatch):
    monkeypatch.setattr(service, "in_thread", at_once)
    monkeypatch.setattr(service, "ask_service", partial(disk_service, []))
    for module in (settings, restore):
        monkeypatch.setattr(module, "hosts_without", nobody)
    for name in ("nas", "vault"):
        luc.root(r.AddTarget(name, str(tmp_path / name)))
    for owner in ("anna", "bob"):
        luc.root(r.SetQuota(owner, backups=2, backup_targets=("nas",)))
    luc.anna(r.Run(file=ve_file("shop")))


def back_up(luc, who, ve="shop"):
    return luc.do(who, r.RunBackup(ve, "nas"))[0].image


def assert_hidden(luc, who, backup):
    assert backup not in [row.id for row in luc.do(who, r.Backups())]
    for request in (
        r.RestoreBackup(backup=backup, name="x"),
        r.VerifyBackups(backup=backup),
        r.ReadBackup(backup, "shop.db"),
        r.PruneBackups(remove=(backup,)),
    ):
        with pytest.raises(UnknownObject):
            luc.do(who, request)


def test_an_owner_backs_up_and_restores_within_the_quota(luc):
    assert [(row.name, row.address) for row in luc.anna(r.Targets())] == [("nas", "")]
    for request in (r.ShowTargetKey("nas"), r.RunBackup("+luc"), r.RunBackup("shop", "vault")):
        with pytest.raises((Forbidden, UnknownObject)):
            luc.anna(request)
    of_admin, first, _ = (back_up(luc, who) for who in ("root", "anna", "anna"))
    with pytest.raises(Refused, match="2 backups on nas, and 2 are taken"):
        back_up(luc, "anna")
    with pytest.raises(Forbidden, match="an admin has ordered"):
        luc.anna(r.PruneBackups(remove=(of_admin,)))
    assert_hidden(luc, "bob", first)
    assert luc.anna(r.VerifyBackups("shop")).backups == 1
    luc.anna(r.PruneBackups(remove=(first,)))

    luc.root(r.SetQuota("anna", cpus=2))
    luc.anna(r.Delete("shop"))
    for name in ("", "copy"):
        luc.anna(r.RestoreBackup("shop", backup=of_admin, name=name))
    assert {row.name: row.owner for row in luc.anna(r.Ves())} == {"shop": "anna", "copy": "anna"}
    with pytest.raises(Refused, match="quota of anna is 2"):
        luc.anna(r.RestoreBackup("shop", name="third"))
    results = luc.at_once(("anna", r.RunBackup("shop")), ("anna", r.RunBackup("copy")))
    assert any(isinstance(each, Refused) for each in results)


def test_a_reused_name_gives_no_access(luc):
    old = back_up(luc, "anna")
    luc.anna(r.Delete("shop"))
    luc.root(r.Launch("mini", "shop"))
    luc.root(r.Give("shop", "bob", inherit=True))
    assert_hidden(luc, "bob", old)
    assert_hidden(luc, "anna", back_up(luc, "bob"))
    with pytest.raises(AlreadyExists, match="is taken"):
        luc.anna(r.RestoreBackup("shop"))
    luc.root(r.RemoveUser("anna"))
    luc.root(r.AddUser("anna", Role.OPERATE))
    luc.root(r.SetQuota("anna", backups=2, backup_targets=("nas",)))
    assert_hidden(luc, "anna", old)


def test_a_restore_brings_back_no_revoked_uplink_and_no_image_of_another(luc):
    luc.root(r.SetQuota("anna", uplink=True))
    luc.anna(r.Run(file=ve_file("out", "[network]\nuplink = true")))
    back_up(luc, "anna", "out")
    luc.root(r.SetQuota("anna", uplink=False))
    with pytest.raises(Forbidden, match="uplink"):
        luc.anna(r.RestoreBackup("out", name="copy"))
    luc.anna(r.RestoreBackup("out", name="copy", network=False))
    luc.root(r.DeleteImage("mini"))
    add_image(luc.agent.config, "mini", owner="bob")
    with pytest.raises(Forbidden, match="was removed after this backup"):
        luc.anna(r.RestoreBackup("out", name="other", network=False))


def test_schedules_are_bounded_and_those_of_admins_are_not(luc):
    def scheduled(text):
        luc.apply("anna", ve_file("shop", f"[backup]\n{text}"))

    async def run_schedules():
        luc.agent.controllers.start(BackupRunner(luc.agent))
        await asyncio.sleep(35)
        luc.agent.controllers.close()

    nas = 'target = "nas"\n'
    for bad in ("keep_last = 1", nas, nas + "keep_last = 2", nas + 'keep_last = 1\nevery = "5 min"'):
        with pytest.raises(Forbidden, match=r"cannot set this \[backup\]"):
            scheduled(bad)
    scheduled(nas + "keep_last = 1")
    luc.anna(r.Run(file=ve_file("wiki", ve='tags = ["prod"]')))
    luc.root(r.AddSchedule("prod", Schedule(target="nas")))
    luc.run(run_schedules())
    assert {row.name: row.charge for row in luc.anna(r.Backups())} == {"shop": "scheduled", "wiki": ""}
    assert ([row.ve for row in luc.anna(r.Schedules())], luc.bob(r.Schedules())) == (["shop", "wiki"], [])


def test_members_use_the_backups_of_their_group_through_another_host(luc, monkeypatch):
    async def probe(_access):
        if not relayed:
            raise Unreachable("not mounted")

    async def ask(to, question, timeout_s):
        if not isinstance(message := question(0), AskBackups):
            return await usual(to, question, timeout_s)
        relayed.append(message)
        try:
            return await BackupRunner(luc.agents["h2"])._relayed(message, "h1/api")
        finally:
            relayed.pop()

    relayed, usual, before = [], luc.agent.runtime.ask, back_up(luc, "anna")
    monkeypatch.setattr(relay, "probe", probe)
    monkeypatch.setattr(relay, "hosts_without", nobody)
    monkeypatch.setattr(luc.agent.runtime, "ask", ask)
    luc.root(r.AddGroup("web", ("bob",)))
    luc.root(r.SetQuota("group:web", backups=1, backup_targets=("nas",)))
    luc.root(r.Give("shop", "group:web"))
    for who in ("anna", "bob"):
        assert_hidden(luc, who, before)
    made = back_up(luc, "bob")
    with pytest.raises(Refused, match="quota of group:web"):
        back_up(luc, "bob")
    luc.bob(r.RestoreBackup(backup=made, name="copy"))
    assert [row.owner for row in luc.bob(r.Ves())] == ["group:web"] * 2
    luc.root(r.SetGroup("web", remove=("bob",)))
    assert_hidden(luc, "bob", made)


def test_an_owner_backs_up_a_vm_that_has_an_admins_disk(luc):
    luc.root(r.CreateDisk("lent", 1))
    luc.root(r.AttachDisk("lent", "shop.db"))
    assert [back_up(luc, "anna")] == [row.id for row in luc.anna(r.Backups())]
