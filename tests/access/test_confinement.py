"""An owner does all with its own objects, and nothing with those of another."""

from __future__ import annotations

import dataclasses
from typing import Any

import pytest
from msgspec import inspect
from msgspec.structs import replace

from lucos.access.owners.rules import Rule
from lucos.access.owners.scope import Scope
from lucos.access.quotas import fields
from lucos.agent.catalog import TABLE
from lucos.api import requests as r
from lucos.api.web import Role
from lucos.common.errors import AlreadyExists, Forbidden, InputError, Refused, UnknownObject
from lucos.control.context import Permission
from lucos.control.table import operation
from lucos.model import Kill, Plan, PlannedAction, VirtualEnvironment, Vjob, VmSpec
from lucos.model.ve.rename import NameChange
from support.web.owners import OwnedLuc, add_image, ve_file

RULES = {kind: entry.owners for kind, entry in TABLE.items() if isinstance(entry.owners, Rule)}
DISK = '[[disk]]\nname = "data"\nvm = "db"\nsize_gib = 2\n'
PORT = '[[publish]]\nport = 8080\nto = "db"\n'
JOB = '[job]\nrun = "true"\n'


def test_each_argument_of_an_operation_for_owners_has_a_rule() -> None:
    for kind, rule in RULES.items():
        assert {*rule.arguments} == {*kind.__struct_fields__}, kind


def test_each_field_of_a_ve_or_a_job_has_a_rule() -> None:
    def check(kind: Any) -> None:
        if isinstance(kind, inspect.StructType):
            assert {*fields.RULES[kind.cls]} == {field.name for field in kind.fields}, kind.cls
            for field in kind.fields:
                if field.name not in ("interface", "adopted"):  # refused as a whole
                    check(field.type)
        inner = [getattr(kind, name) for name in ("type", "item_type", "value_type") if hasattr(kind, name)]
        for each in (*inner, *getattr(kind, "types", ())):
            check(each)

    check(inspect.type_info(VirtualEnvironment))
    check(inspect.type_info(Vjob))


def test_what_has_no_rule_is_refused(luc: OwnedLuc, monkeypatch: pytest.MonkeyPatch) -> None:
    handler = TABLE[r.Ves].handler
    monkeypatch.delitem(TABLE, r.Ves)
    operation(r.Ves, needs=Permission.LOOK)(handler)
    monkeypatch.delitem(RULES[r.Ps].arguments, "quick")
    monkeypatch.delitem(fields.RULES[VmSpec], "cpu")
    for request in (r.Ves(), r.Ps(quick=True), r.Launch("mini", "web", cpu=2)):
        with pytest.raises(Forbidden):
            luc.anna(request)


def test_an_owner_leads_a_ve_through_its_life(luc: OwnedLuc) -> None:
    luc.bob(r.Run(file=ve_file("vault", ve='tags = ["prod"]')))
    assert luc.anna(r.Run(file=ve_file("shop", DISK, ve='tags = ["prod"]'))).owner == "anna"
    luc.apply(
        "anna", ve_file("shop", f'[[vm]]\nname = "web"\n{DISK}[constraints]\nplasma = "spread({{db, web}});"')
    )
    for request in (
        *(r.Pause("DB"), r.Resume("shop.db"), r.Reboot("SHOP"), r.Suspend("shop"), r.Resume("shop")),
        *(r.Checkpoint("shop"), r.Restore("shop"), r.Undo("shop"), r.Stop(tags=("prod",)), r.Start("shop")),
        *(r.Workload("shop", "idle"), r.Delete("shop"), r.Undo("Shop")),
    ):
        outcomes = luc.anna(request)
        assert outcomes
        assert all(each.ok and not each.vm.startswith("vault") for each in outcomes), request
    luc.apply("anna", ve_file("shop", DISK))
    for step in (
        r.SnapshotDisk("data"),
        r.DetachDisk("data"),
        r.AttachDisk("data", "db"),
        r.DetachDisk("data"),
    ):
        assert luc.anna(step).ok
    luc.anna(r.DeleteDisk("data"))
    *_, aside = (row for row in luc.anna(r.Disks(set_aside=True)) if row.name == "data")
    luc.anna(r.Recover(aside.id, "back"))
    assert [row.name for row in luc.anna(r.Disks())] == ["back"]
    luc.anna(r.Deploy(file=ve_file("fleet", "count = 2")))
    assert sorted(row.id for row in luc.anna(r.Ps())) == ["fleet.db1", "fleet.db2", "shop.db"]
    assert [(row.id, row.state) for row in luc.bob(r.Ps())] == [("vault.db", "running")]


def test_every_operation_with_the_objects_of_another_owner(queue: OwnedLuc) -> None:
    luc = queue
    luc.bob(r.Run(file=ve_file("vault", DISK, ve='tags = ["secret"]')))
    luc.bob(r.Checkpoint("vault"))
    luc.bob(r.Restore("vault"))
    luc.bob(r.CloneImage("mini", "golden"))
    luc.bob(r.CreateDisk("spare", 1))
    add_image(luc.agent.config, "vault.db", about={"of": "vm"})
    assert {row.name for row in luc.bob(r.Images(everything=True)).images} == {"mini", "golden", "vault.db"}
    upload, aside = luc.bob(r.Upload(b"x")), luc.bob(r.Disks(set_aside=True))[0].id
    (job,) = luc.bob(r.Submit(files=(r.JobFile(ve_file("sums", JOB), input=upload),)))
    luc.anna(r.Launch("mini", "own"))
    luc.anna(r.CreateDisk("mine", 1))

    unknown: list[r.Request[Any]] = [r.Recover(aside, "x"), r.Discard(aside), r.Discard("")]
    for name in ("vault", "VAULT", "vault.db", "db"):
        unknown += [
            kind(name) for kind in (r.Ps, r.Info, r.Pause, r.Resume, r.Stop, r.Kill, r.Reboot, r.Start)
        ]
        unknown += [
            kind(name) for kind in (r.Delete, r.Suspend, r.TagVe, r.Near, r.Cdrom, r.Console, r.Screen)
        ]
        unknown += [kind(name) for kind in (r.Login, r.Checkpoint, r.Checkpoints, r.Restore, r.Undo)]
        unknown += [
            r.Exec(name, "id"),
            r.Exec("own", "id", vms=(name,)),
            r.Connect(name, 22),
            r.Forget(name, 1),
            r.Clone(name, "x"),
            r.CreateTemplate(name, "x"),
            r.Edit(name),
            r.GetSettings(name),
            r.Rename(name, "new", restart=True),
            r.AddSite(name, "lyon"),
            r.DropSite(name, "lyon"),
            r.DetachPart(name, ""),
            r.RenamePart(name, NameChange(name, "new")),
            r.ClonePart(name, VirtualEnvironment("new", ()), {}),
        ]
        unknown += [r.Load(name, "idle"), r.Workload(name, "idle"), r.AttachDisk("mine", name)]
    for name in ("golden", "golden@1", "vault.db"):
        unknown += [
            kind(name) for kind in (r.ImageInfo, r.FindImage, r.ImageVersions, r.ExportImage, r.Store)
        ]
        unknown += [r.RevertImage(name), r.TagImage(name), r.DeleteImage(name), r.TagVersion(name, "x")]
        unknown += [r.DiffImages("mini", name), r.DiffImages(name, "mini"), r.CloneImage(name, "x")]
        unknown += [r.Launch(name, "x"), r.Cdrom("own", name), r.CreateDisk("x", image=name)]
        unknown += [r.OfferImage(name, "lyon")]
    for name in ("data", "spare"):
        unknown += [kind(name) for kind in (r.DetachDisk, r.SnapshotDisk, r.DeleteDisk, r.TagDisk, r.Info)]
        unknown += [r.AttachDisk(name, "own"), r.ResizeDisk(name, 9), r.RevertDisk(name, 1)]
    unknown += [r.Cancel("sums"), r.Purge("sums"), r.History("sums"), r.Info("sums"), r.Exec("v*", "id")]
    unknown += [r.Upload(b"y", upload), r.Download(upload), r.Download(f"{job.key}.0.log")]
    unknown += [r.Kill(tags=("secret",)), r.Ves(("other",)), r.Workload("h1", "idle"), r.Info("@h1")]
    taken: list[r.Request[Any]] = [
        r.CreateDisk("Spare", 1),
        r.ImportImage("golden"),
        r.PullImage("lyon", "ticket", "golden", 512, ""),
        r.CloneImage("mini", "golden"),
    ]
    for file in (
        ve_file("vault"),
        ve_file("Vault"),
        ve_file("sums"),
        ve_file("x", DISK.replace("data", "spare")),
    ):
        taken += [r.Run(file=file), r.Plan(file=file), r.Apply(file=file, plan=Plan())]
    taken += [
        r.Deploy(file=ve_file("vault")),
        *(r.Submit(files=(r.JobFile(ve_file(n)),)) for n in ("vault", "sums")),
    ]
    vault = VirtualEnvironment("vault", (), owner="anna")
    taken += [r.GetPart("vault"), r.PlanPart(vault), r.RecordPart(vault), r.ApplyPart(vault, Plan())]
    unknown.append(r.FetchImage("golden:1"))
    lists = [r.Ps(stopped=True), r.Ves(), r.Disks(volumes=True), r.Disks(set_aside=True), r.Checkpoints()]
    lists += [r.Images(everything=True), r.Queue(), r.History(), r.Deletions(), r.Quotas(), r.Info("own")]

    def check_silent(request: object, told: object) -> None:
        for word in ("vault", "golden", "spare", "sums", "secret", "bob", aside):
            assert word in str(request).lower() or word not in str(told), (request, told)

    for kind, asked in ((UnknownObject, unknown), (AlreadyExists, taken)):
        for request in asked:
            with pytest.raises(kind) as raised:
                luc.anna(request)
            check_silent(request, raised.value.in_full)
    for request in lists:
        check_silent(request, luc.anna(request))
    by_https = {r.Events, r.ReadEvents, r.Operations, r.ShowOperation, r.WaitOperation, r.CancelOperation}
    of_backups = {kind for kind in RULES if kind.__module__ == r.Backups.__module__}  # test_own_backups.py
    assert (
        RULES.keys() - of_backups - {type(each) for each in (*unknown, *taken, *lists)} == by_https
    )  # test_web_owners.py

    kill = Plan((PlannedAction(0, Kill("vault.db", "h1")),))
    for request in (
        r.Apply(file=ve_file("x"), plan=kill),
        r.Run(VirtualEnvironment("x", (VmSpec("x.db", "x", "mini"),))),
        r.Submit(files=(r.JobFile(ve_file("x", JOB), input=upload),)),
        r.Submit(files=(r.JobFile(ve_file("x", JOB + 'after = ["sums"]')),)),
        r.Submit(files=(r.JobFile(ve_file("x"), priority=1),)),
        r.DeleteImage("mini"),
        r.CloneImage("mini", "x", ("shared",)),
    ):
        with pytest.raises(Forbidden):
            luc.anna(request)
    assert [row.state for row in luc.bob(r.Ps("vault"))] == ["running"]


def test_a_ve_file_reaches_nothing_of_others_or_of_hosts(luc: OwnedLuc) -> None:
    luc.bob(r.Launch("mini", "vault"))
    luc.bob(r.CloneImage("mini", "golden"))
    luc.root(r.SetQuota("anna", lans=("guests",), ports=("8080",)))
    for field, text in {
        "image": 'image = "golden"',
        "cdroms": 'cdrom = "golden"',
        "vault.vault": DISK + 'image = "vault.vault"',
        "lan": 'lan = "office"',
        "office": '[[vm.card]]\nlan = "office"',
        "address": 'lan = "guests"\naddress = "192.0.2.9/24"',
        "mac": 'lan = "guests"\nmac = "00:50:56:aa:bb:01"',
        "port": PORT.replace("8080", "443"),
        "53": PORT.replace("8080", "53") + 'protocol = "udp"',
        "192.0.2.50": PORT + 'address = "192.0.2.50"',
        "uplink": "[network]\nuplink = true",
        "subnet": '[network]\nsubnet = "198.51.100.0/24"',
        "near": 'near = "192.0.2.7"',
        "root": '[constraints]\nplasma = "root(db);"',
        "backup": '[backup]\nevery = "1 min"',
        "checkpoint_every_s": "[reliability]\ncheckpoint_every_s = 600",
    }.items():
        with pytest.raises(Forbidden, match=field):
            luc.anna(r.Run(file=ve_file("shop", text)))
    with pytest.raises(Forbidden, match="after"):
        luc.anna(r.Run(file=ve_file("shop", ve='after = ["vault"]')))
    for text in (
        f'[cloud-init]\nuser_data = "{__file__}"',
        '[constraints]\nplasma = "gather({db, vault.vault});"',
    ):
        with pytest.raises(InputError):
            luc.anna(r.Run(file=ve_file("shop", text)))
    for_all = replace(ve_file("shop", '[constraints]\nplasma = "drain(@h2);"'), rules_for_all=True)
    with pytest.raises(Refused, match="lacks the admin role"):
        luc.anna(r.Run(file=for_all))
    assert luc.anna(r.Ves()) == []
    luc.anna(r.Run(file=ve_file("shop", PORT + '[reliability]\nrestart = "always"')))
    luc.anna(r.Checkpoint("shop"))
    luc.anna(r.Restore("shop"))
    luc.anna(r.Delete("shop"))
    luc.root(r.SetQuota("anna", ports=()))
    with pytest.raises(Forbidden, match="port = 8080"):
        luc.anna(r.Undo("shop"))


def test_a_gift_keeps_what_the_governor_put_in(luc: OwnedLuc) -> None:
    text = (
        f'{DISK}{PORT}[network]\nuplink = true\nsubnet = "10.1.0.0/24"\n[constraints]\nplasma = "root(db);"\n'
    )
    luc.root(r.Run(file=ve_file("shop", text)))
    luc.root(r.Give("shop", "Anna"))
    luc.apply("anna", ve_file("shop", text + '[[vm]]\nname = "web"'))
    luc.apply("root", ve_file("shop", text + '[[vm]]\nname = "web"\n[[vm]]\nname = "mail"'))
    assert [row.owner for row in (*luc.anna(r.Ps()), *luc.anna(r.Disks()))] == ["anna"] * 4
    luc.root(r.SetQuota("bob", cpus=1))
    luc.root(r.Give("shop", "bob"))
    assert "more than its quota" in luc.told[-1].text
    assert luc.anna(r.Ps()) == luc.anna(r.Disks(volumes=True)) == []
    assert len(luc.bob(r.Stop("shop"))) == 3


def test_a_name_passes_on_without_its_data(luc: OwnedLuc) -> None:
    luc.anna(r.Launch("mini", "web"))
    luc.anna(r.Delete("web"))
    with pytest.raises(AlreadyExists):
        luc.bob(r.Launch("mini", "web"))
    luc.root(r.Launch("mini", "web"))
    with pytest.raises(Refused, match="may be of another owner"):
        luc.root(r.Give("web", "bob"))
    luc.root(r.Delete("web"))
    assert luc.anna(r.Disks(set_aside=True)) == []
    with pytest.raises(UnknownObject):
        luc.anna(r.Undo("web"))
    luc.root(r.Discard(""))
    assert luc.bob(r.Launch("mini", "web")).owner == "bob"


def test_no_owner_takes_a_name_that_others_rely_on(luc: OwnedLuc) -> None:
    luc.bob(r.CloneImage("mini", "golden"))
    luc.bob(r.Run(file=ve_file("vault", 'image = "golden"\nallow = ["tcp/22 from ve:reports"]\n[network]')))
    with pytest.raises(Refused, match="still used by vault"):
        luc.bob(r.DeleteImage("golden"))
    luc.root(r.DeleteImage("golden"))
    luc.anna(r.Run(file=ve_file("shop")))
    add_image(luc.agent.config, "shop.iso", owner="root")
    grown = r.Plan(file=ve_file("shop", '[[vm]]\nname = "iso"'))
    for request in (r.Launch("mini", "reports"), r.CloneImage("mini", "golden"), grown):
        with pytest.raises(AlreadyExists):
            luc.anna(request)
    with pytest.raises(InputError):
        luc.anna(r.CloneImage("mini", "vault.next"))


def test_a_name_that_is_deleted_meanwhile_does_not_mean_the_vm_of_another(
    luc: OwnedLuc, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def late(scope: Scope, request: r.Kill) -> Any:
        await luc.call("anna", r.Delete("db"), "h2")
        return await scope.handle(request)

    luc.bob(r.Run(file=ve_file("vault")))
    luc.anna(r.Launch("mini", "db"))
    monkeypatch.setitem(
        TABLE,
        r.Kill,
        dataclasses.replace(TABLE[r.Kill], owners=dataclasses.replace(RULES[r.Kill], work=late)),
    )
    with pytest.raises(UnknownObject, match="not of a VE of anna"):
        luc.anna(r.Kill("db"))
    assert [row.state for row in luc.bob(r.Ps())] == ["running"]


def test_a_new_user_of_an_old_name_inherits_only_on_request(luc: OwnedLuc) -> None:
    luc.anna(r.Launch("mini", "web"))
    luc.anna(r.CloneImage("mini", "golden"))
    luc.root(r.RemoveUser("anna"))
    luc.root(r.AddUser("anna", Role.OPERATE))
    assert luc.anna(r.Ps()) == luc.anna(r.Quotas()) == []
    assert [row.name for row in luc.anna(r.Images()).images] == ["mini"]
    with pytest.raises(Forbidden, match="anna has no quota"):
        luc.anna(r.Kill("web"))
    with pytest.raises(Refused, match="somebody called anna has made web"):
        luc.root(r.SetQuota("anna"))
    luc.root(r.SetQuota("anna", inherit=True))
    assert (len(luc.anna(r.Ps())), len(luc.anna(r.Images()).images)) == (1, 2)
