"""Clones, templates and NIC changes, through the agent's operations on simulated hosts."""

from __future__ import annotations

from functools import partial

import pytest

from lucos.api import requests as r
from lucos.common.errors import AlreadyExists, Forbidden, InputError, Refused, UnknownObject
from lucos.environments.records.checkpoints import CHECKPOINTS
from lucos.environments.records.ves import VES
from lucos.hypervisors.common.guest.identity import words_of
from lucos.model import CloudInit, Hardware, Platform, Resources, VmSpec
from lucos.model.ve.edits import Edits
from lucos.model.vefile import VeFile
from lucos.model.vm.nics import nic_numbers, nics_of
from lucos.model.vm.template import template_of
from lucos.resources.host.settings import HostSettings
from lucos.simulator import SimulatedCluster
from support.web.owners import add_image, owned_luc, ve_file

WIKI = """
[ve]
name = "wiki"
image = "mini"
tags = ["prod"]

[[vm]]
name = "web"
memory_mib = 128  # enough for PHP
lan = "office"
address = "192.0.2.50/24"
gateway = "192.0.2.1"
filter = false

[[vm]]
name = "db"

[[disk]]
name = "data"
vm = "web"
size_gib = 1

[[publish]]
port = 443
to = "web"

[constraints]
plasma = "spread({web, db});"

[cloud-init]
user = "anna"
"""


@pytest.fixture
def luc(tmp_path, monkeypatch):
    host = HostSettings(Resources(200.0, 4096.0), platform=Platform(lans=("office",)))
    monkeypatch.setattr(SimulatedCluster, "small", partial(SimulatedCluster.small, host=host))
    with owned_luc(tmp_path) as made:
        yield made


def record(luc, name):
    return VES.value(luc.luc.registry.records[VES.key(name)])


def running(luc, vm):
    return luc.luc.fleet.lives(vm)[-1].spec


@pytest.mark.parametrize(("target", "vms"), [("wiki.web", ["t.t"]), ("wiki", ["t.web", "t.db"])])
def test_a_clone_has_its_own_identity_and_a_file_that_describes_it(luc, target, vms):
    luc.root(r.Run(file=VeFile(WIKI)))
    cloned = luc.root(r.Clone(target, "t"))
    assert [(each.vm, each.state) for each in cloned.vms] == [(vm, "running") for vm in vms]
    assert cloned.notes[0] == "left out: published ports (443), tags, exceptions from the LAN filter"
    assert "uses DHCP in place of 192.0.2.50/24" in cloned.notes[1]

    def identity(vm):
        nics = [value for nic in nics_of(vm) for value in (nic.mac, *nic.addresses)]
        return {vm.uuid, vm.instance_id, vm.cloud_init.host_seed, *nics}

    clone = record(luc, "t")
    assert identity(clone.vms[0]).isdisjoint(identity(record(luc, "wiki").vms[0]))
    assert "# enough for PHP" in clone.source
    assert luc.root(r.Checkpoints("wiki")) == []
    luc.root(r.Delete("wiki"))
    assert luc.root(r.Plan(file=VeFile(clone.source))).diff == ()
    luc.apply("root", VeFile(clone.source))
    applied = record(luc, "t").vms[0]
    assert identity(applied) == identity(clone.vms[0])
    assert [(disk.name, disk.seen_as) for disk in applied.disks] == [("data-t", "data")]


def test_a_copied_disk_returns_to_its_clone_under_the_name_that_the_guest_knows(luc):
    def reattach(disk, vm):
        luc.root(r.DetachDisk(disk))
        luc.root(r.AttachDisk(disk, vm))
        return running(luc, vm).disks[-1].seen_as

    luc.root(r.Run(file=VeFile(WIKI)))
    luc.root(r.Clone("wiki", "t"))
    assert [reattach("data-t", vm) for vm in ("t.db", "t.web", "t.db")] == ["data-t", "data", "data-t"]
    assert [reattach(disk, "t.web") for disk in ("data", "data-t")] == ["data", "data-t"]


def test_the_clone_of_a_mini_guest_is_on_its_lan(luc):
    luc.root(r.Run(file=VeFile(WIKI.partition("[cloud-init]")[0])))
    luc.root(r.Clone("web", "t"))
    assert "luc.lan=dhcp" in words_of(running(luc, "t.t"))


@pytest.mark.slow
def test_clones_never_take_the_address_of_the_original(luc):
    add_image(luc.agent.config, "appliance")
    luc.root(r.Run(file=VeFile(WIKI.partition("[cloud-init]")[0].replace("mini", "appliance"))))
    for request, kind, said in (
        (r.Clone("web", "wiki"), AlreadyExists, "exists already"),
        (r.Clone("web", "a.b"), InputError, "cannot be the name"),
        (r.Clone("web", "t", address="192.0.2.50/24"), Refused, "wiki.web has it"),
        (r.Clone("web", "t", address="192.0.2.51"), InputError, "prefix length"),
        (r.Clone("db", "t", address="192.0.2.51/24"), InputError, "on a LAN"),
        (r.CreateTemplate("wiki", "t"), InputError, "has one VM"),
    ):
        with pytest.raises(kind, match=said):
            luc.root(request)
    luc.root(r.Stop("wiki"))
    for name in "abc":
        assert "is disconnected" in " ".join(luc.root(r.Clone("web", name)).notes)
    assert (record(luc, "c").off, record(luc, "c").vms[0].lan_names) == (("c.c",), ())
    assert sum(key.startswith(CHECKPOINTS.prefix) for key in luc.luc.registry.records) == 1


@pytest.mark.slow
def test_an_owner_clones_its_own_vms_within_its_quota(luc):
    luc.root(r.SetQuota("anna", cpus=2, disk_gib=4))
    luc.anna(r.Run(file=ve_file("shop", '[[disk]]\nname = "d"\nvm = "db"\nsize_gib = 1\n[network]')))
    with pytest.raises(UnknownObject):
        luc.bob(r.Clone("shop", "mine"))
    with pytest.raises(Forbidden):
        luc.anna(r.Clone("shop", "test", address="192.0.2.9/24"))
    luc.anna(r.Clone("shop", "test"))
    assert [row.name for row in luc.anna(r.Ves())] == ["shop", "test"]
    for request in (r.Clone("shop", "more"), r.CreateTemplate("shop", "base")):
        with pytest.raises(Refused, match="the quota of anna"):
            luc.anna(request)


def test_images_that_were_cloned_from_vms_are_listed(luc):
    for name, owner in {"shop.db": "", "old": "", "old-1.0": "root"}.items():
        add_image(luc.agent.config, name, about={"of": "vm"}, owner=owner)
    luc.root(r.CloneImage("shop.db", "new"))
    assert {row.name for row in luc.root(r.Images()).images} == {"mini", "new", "old", "old-1.0"}


def test_a_template_has_exactly_the_hardware_of_its_vm(luc):
    vm = VmSpec("shop.db", "shop", "", hardware=Hardware(clock="local", tpm=True))
    add_image(luc.agent.config, vm.id, about={"of": "vm", "firmware": "uefi"})
    luc.root(r.CloneImage(vm.id, "base", template=template_of(vm)))
    about = luc.root(r.ImageInfo("base")).about
    assert Hardware().settled(about) == vm.hardware.settled({"firmware": "uefi"})


def test_each_version_of_a_template_makes_new_instances(luc):
    add_image(luc.agent.config, "base")
    add_image(luc.agent.config, "shop.db", about={"of": "vm"})
    for number, generation in ((2, ""), (3, "later")):
        vm = VmSpec("shop.db", "shop", "", cloud_init=CloudInit(generation=generation))
        order = partial(r.CloneImage, vm.id, template=template_of(vm), as_version=True)
        assert luc.root(order("base")).version == number
    assert len({luc.root(r.ImageInfo(f"base@{n}")).about.get("template_id") for n in (1, 2, 3)}) == 3
    with pytest.raises(Refused, match="takes versions"):
        luc.root(order("shop.db"))


@pytest.mark.slow
def test_an_owner_needs_quota_for_both_boot_disks_and_a_readable_image(luc):
    luc.root(r.SetQuota("anna", cpus=2, disk_gib=3))
    luc.anna(r.Run(file=ve_file("shop", "disk_gib = 2")))
    add_image(luc.agent.config, "private", owner="bob")
    with pytest.raises(Refused, match="the quota of anna"):
        luc.anna(r.Edit("shop", Edits(reimage=True)))
    luc.root(r.SetQuota("anna", cpus=2, disk_gib=4))
    with pytest.raises((Forbidden, UnknownObject), match="private"):
        luc.anna(r.Edit("shop", Edits(image="private")))
    assert luc.anna(r.Edit("shop", Edits(reimage=True))).proposal.reimaged == ("shop.db",)


def test_the_other_nics_keep_their_macs_and_names(luc):
    def file(*hosts, more=""):
        nics = "".join(f'[[vm.card]]\nlan = "office"\naddress = "192.0.2.{n}/24"\n' for n in hosts)
        return ve_file("shop", f"{nics}[cloud-init]\n{more}")

    luc.root(r.Run(file=file(11, 12)))
    second = running(luc, "shop.db").cards[1]
    for wanted, numbers in ((file(12), [1]), (file(12, 13, more="[network]"), [0, 1, 2])):
        assert {change.when for change in luc.root(r.Plan(file=wanted)).diff} == {"now"}
        luc.apply("root", wanted)
        spec = running(luc, "shop.db")
        assert (spec.cards[0], [*nic_numbers(spec).values()]) == (second, numbers)
        again = luc.root(r.Plan(file=wanted))
        assert (again.diff, again.pending) == ((), ())


def test_a_clone_drops_the_identity_in_its_user_data_and_a_rename_says_what_stays(luc):
    data = "#cloud-config\nfqdn: www.example.net\nssh_keys:\n  rsa_private: secret\n"
    luc.root(r.Run(file=VeFile(f'{WIKI}user_data = "first.yaml"\n', files={"first.yaml": data})))
    assert "user_data (fqdn, ssh_keys)" in luc.root(r.Clone("wiki.web", "t")).notes[0]
    clone = record(luc, "t")
    assert clone.vms[0].cloud_init.user_data == "#cloud-config\nfqdn: t.example.net\n"
    assert luc.root(r.Plan(file=VeFile(clone.source))).diff == ()
    assert "keeps its host name" in luc.root(r.Rename("wiki.web", "www", dry_run=True)).notes[0]
    assert luc.root(r.Rename("wiki", "docs", dry_run=True)).notes == ()
