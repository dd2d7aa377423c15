"""Clones, renames, restores and pending changes in combination."""

from functools import partial

import pytest

from lucos.api import requests as r
from lucos.common.errors import Forbidden, Refused
from lucos.environments.records.ves import VES
from lucos.model import Platform, Resources
from lucos.model.ve.edits import DiskEdit, Edits, NicEdit
from lucos.model.vefile import VeFile
from lucos.resources.host.settings import HostSettings
from lucos.simulator import SimulatedCluster
from support.web.owners import owned_luc, ve_file

pytestmark = pytest.mark.slow
NO_HOTPLUG = 'network_boot = "last"\nlan = "office"\n'
ADDRESS, OTHER_ADDRESS = "192.0.2.50/24", "192.0.2.51/24"


@pytest.fixture
def luc(tmp_path, monkeypatch):
    host = HostSettings(Resources(400.0, 4096.0), platform=Platform(lans=("office", "dmz")))
    monkeypatch.setattr(SimulatedCluster, "small", partial(SimulatedCluster.small, host=host))
    with owned_luc(tmp_path) as made:
        yield made


def edit(target, **edits):
    return r.Edit(target, Edits(**edits))


def settings(luc, target):
    return luc.root(r.GetSettings(target)).vms[0]


def test_an_owner_clones_a_vm_with_pending_memory(luc):
    luc.anna(r.Run(file=ve_file("shop")))
    luc.anna(edit("shop", memory_mib=2048))
    luc.anna(r.Clone("shop", "test"))
    assert settings(luc, "test").memory_mib == 2048


def test_the_clone_of_an_admins_disk_counts_against_the_owners_quota(luc):
    luc.anna(r.Run(file=ve_file("shop")))
    luc.root(r.CreateDisk("lent", 1))
    luc.root(r.AttachDisk("lent", "shop.db"))
    luc.root(r.SetQuota("anna", disk_gib=3))
    with pytest.raises(Refused, match="the quota of anna"):
        luc.anna(r.Clone("shop", "test"))
    luc.root(r.SetQuota("anna", disk_gib=4))
    luc.anna(r.Clone("shop", "test"))


def test_a_file_without_sizes_keeps_pending_sizes(luc):
    luc.root(r.Run(file=ve_file("shop")))
    luc.root(edit("shop", memory_mib=2048))
    luc.apply("root", ve_file("shop", 'notes = "new"'))
    assert settings(luc, "shop").memory_mib == 2048


def test_saved_memory_brings_no_revoked_lan_back(luc):
    luc.root(r.SetQuota("anna", lans=("office", "dmz")))
    luc.anna(r.Run(file=ve_file("shop", NO_HOTPLUG)))
    luc.anna(edit("shop", nics=(NicEdit(1, lan="dmz"),)))
    luc.anna(r.Checkpoint("shop", memory=True))
    luc.anna(r.Restore("shop"))
    luc.anna(r.Reboot("shop"))
    luc.root(r.SetQuota("anna", lans=("dmz",)))
    with pytest.raises(Forbidden, match="office"):
        luc.anna(r.Restore("shop"))


def test_an_address_is_taken_until_its_guest_gives_it_up(luc):
    luc.root(r.Run(file=ve_file("shop", f'{NO_HOTPLUG}address = "{ADDRESS}"')))
    luc.root(edit("shop", nics=(NicEdit(1, address=OTHER_ADDRESS),)))
    with pytest.raises(Refused, match=r"shop\.db has it"):
        luc.root(r.Clone("shop", "next", address=ADDRESS))
    luc.root(r.Reboot("shop"))
    luc.root(r.Clone("shop", "next", address=ADDRESS))


@pytest.mark.parametrize("back", [r.Restore("shop"), r.Undo("shop")], ids=["restore", "undo"])
def test_a_vm_does_not_return_to_the_address_of_its_successor(luc, back):
    luc.root(r.Run(file=ve_file("shop", f'lan = "office"\naddress = "{ADDRESS}"\n[cloud-init]')))
    luc.root(r.Checkpoint("shop"))
    luc.root(r.Clone("shop", "next"))
    luc.root(r.Delete("shop") if isinstance(back, r.Undo) else edit("shop", nics=(NicEdit(1, address=""),)))
    luc.root(edit("next", nics=(NicEdit(1, address=ADDRESS),)))
    with pytest.raises(Refused, match=r"next\.next has it"):
        luc.root(back)
    luc.root(edit("next", nics=(NicEdit(1, address=OTHER_ADDRESS),)))
    luc.root(back)
    assert settings(luc, "shop").nics[0].address == ADDRESS


@pytest.mark.parametrize("memory", [False, True])
@pytest.mark.parametrize("has_data", [False, True])
def test_a_pending_disk_is_cloned_and_restored(luc, has_data, memory):
    if has_data:
        luc.root(r.Run(file=ve_file("old", '[[disk]]\nname = "data"\nvm = "db"\nsize_gib = 1')))
        luc.root(r.Stop("old"))
        luc.root(edit("old", disks=(DiskEdit("data", remove=True),)))
    luc.root(r.Run(file=ve_file("shop", 'disk_bus = "sata"')))
    luc.root(edit("shop", disks=(DiskEdit("data", 1),)))
    luc.root(r.Clone("shop", "test"))
    luc.root(r.Checkpoint("shop", memory=memory))
    assert any("data" in image for image in luc.root(r.Checkpoints("shop"))[0].images) == has_data
    assert all(each.ok for each in luc.root(r.Restore("shop")))
    assert [disk.name for disk in settings(luc, "shop").disks] == ["data"]
    assert all(each.ok for each in luc.root(r.Reboot("shop")))


def with_web_servers(rule):
    return ve_file("shop", f'[[vm]]\nname = "web"\ncount = 2\n[constraints]\nplasma = "{rule};"')


@pytest.mark.parametrize("rule", ["spread(web[1..2])", "split({{web1, web2}, {db}})"])
def test_rules_about_deleted_vms_do_not_prevent_a_copy(luc, rule):
    luc.root(r.Run(file=with_web_servers(rule)))
    for vm in ("web1", "web2"):
        luc.root(r.Delete(vm))
    assert [each.state for each in luc.root(r.Clone("shop", "test")).vms] == ["running"]


def test_the_plan_after_a_rename_is_empty(luc):
    luc.root(r.Run(file=with_web_servers("spread(web[1..2])")))
    luc.root(r.Rename("web2", "api", restart=True))
    stored = VES.value(luc.luc.registry.records[VES.key("shop")]).source
    assert luc.root(r.Plan(file=VeFile(stored))).diff == ()
