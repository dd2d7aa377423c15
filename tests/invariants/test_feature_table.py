"""22 features in four situations. Each test is a row, and the fixture `shop` gives the columns.

A row has the same checks in every column. What it does before `shop.move()` precedes the migration.
Consoles, pools and image libraries are stand-ins, because simulated hosts have none.
"""

from __future__ import annotations

import dataclasses
import re
import threading
import time
from contextlib import ExitStack
from types import SimpleNamespace
from unittest.mock import MagicMock
from urllib.parse import parse_qsl, urlsplit

import pytest
from joserfc import jwt
from msgspec.structs import replace

from lucos.access.cache import Cache
from lucos.access.records import read_records
from lucos.agent.web.logins import Logins
from lucos.api import requests as r
from lucos.api.answers import ImageOffer, PulledImage
from lucos.api.auth.sessions import OidcFinish
from lucos.api.web import Role, WebSettings
from lucos.common.errors import UnknownObject
from lucos.common.jsonlines import OPENED
from lucos.control.table import TABLE
from lucos.environments.publishing.ports import PUBLISHED
from lucos.environments.records.checkpoints import CHECKPOINTS
from lucos.model.ve.backup import Schedule
from lucos.model.ve.edits import Edits, NicEdit, PortEdit
from lucos.model.vefile import VeFile
from lucos.model.vm.pools import PoolRow
from lucos.resources.messages import HOST, PoolsMeasured
from lucos.simulator.agent import create_keys
from lucos.volumes.records import DISKS
from lucos.web.logins import code_flow
from support.history.draws import LAN
from support.history.shop import DB, VMS, WEB, Shop, Situation
from support.history.site_agents import SiteAgent
from support.web.oidc_provider import KEY, Provider
from support.web_luc import LOOPBACK

pytestmark = pytest.mark.slow

DISK = '[[disk]]\nname = "sales"\nvm = "db"\nsize_gib = 1\n'
RESTART = '[reliability]\nrestart = "on-failure"\n'


@pytest.fixture
def options():
    return {}


def with_sites(**options):
    return pytest.mark.parametrize("options", [options], ids=[""])


@pytest.fixture(params=Situation)
def shop(request, options, monkeypatch):
    library = MagicMock()
    library.catalogue.resolve.return_value.version.size_bytes = 0
    monkeypatch.setattr("lucos.access.owners.stock.open_images", lambda _config: library)
    with ExitStack() as stack:
        yield (shop := Shop(request.param, stack, **options))
        print(*shop.lines, sep="\n")


def renamed(by_vm, ve):
    return {vm.replace("shop", ve): value for vm, value in by_vm.items()}


@with_sites(hosts=3)
def test_failover(shop):
    shop.set_up(RESTART)
    shop.pass_time(30.0)
    shop.write()
    data = shop.data()
    shop.fault(shop.domain(DB).host.name, "off", 1e9)
    shop.pass_time(60.0)
    assert (shop.running(), shop.data()) == (shop.homes, data)


def test_set(shop):
    shop.set_up()
    shop.do(r.Edit(DB, Edits(cpu=2)))
    shop.do(r.Edit("shop", Edits(memory_mib=256)))
    shop.do(r.Reboot("shop"))
    assert [(it.spec.cpu, it.spec.memory_mib) for it in map(shop.domain, VMS)] == [(1, 256), (2, 256)]
    file = shop.file(db="cpu = 3")
    shop.do(r.Apply(file=file, plan=shop.do(r.Plan(file=file)).plan))
    assert [it.cpu for it in shop.do(r.GetSettings("shop")).vms] == [1, 3]
    assert shop.running() == shop.homes


def test_new_image(shop):
    shop.create(DISK)
    first = shop.data()
    shop.do(r.Checkpoint("shop"))
    shop.do(r.Edit(DB, Edits(reimage=True)), back=[DB])
    shop.move()
    data, file = shop.data(), shop.file(DISK, db='image = "v2"')
    request = r.Apply(file=file, plan=shop.do(r.Plan(file=file)).plan)
    shop.refused(request, "--replace-disks")
    (outcome,) = shop.do(replace(request, reimage=(DB,)), back=[DB])
    assert shop.data() == data | {DB: frozenset()}
    site, old = re.match(r"luc --site (\w+) trash restore disk (\w+)", outcome.note).groups()
    shop.do(r.Recover(old, restart=True), site, back=[DB])
    shop.do(r.Edit(WEB, Edits(notes="any later change")))
    assert (shop.data(), shop.running()) == (data, shop.homes)
    shop.do(r.Restore("shop", 1), back=[*data])
    assert shop.data() == first


def test_clone(shop):
    shop.set_up()
    data = shop.data()
    shop.do(r.Clone("shop", "copy", start=True))
    assert shop.running() == shop.homes | renamed(shop.homes, "copy")
    assert shop.data() == data | renamed(data, "copy")
    shop.do(r.Delete("copy"))
    assert shop.running() == shop.homes


def test_rename(shop):
    shop.set_up()
    data = shop.data()
    shop.do(r.Rename("shop", "till", restart=True))
    assert (shop.running(), shop.data()) == (renamed(shop.homes, "till"), renamed(data, "till"))
    shop.do(r.Delete("till"))
    assert not shop.running()


def test_checkpoint(shop):
    def covered(note):
        kept = (it for site in shop.sites for it in shop.of(site, CHECKPOINTS) if not it.void)
        return sorted(vm.id for it in kept if it.note == note for vm in it.ve.vms)

    shop.create()
    shop.do(r.Checkpoint("shop", "before"))
    shop.move()
    shop.do(r.Checkpoint("shop", "after"))
    assert covered("before") == covered("after") == [DB, WEB]
    assert {(it.number, it.note) for it in shop.do(r.Checkpoints("shop"))} == {(1, "before"), (2, "after")}
    shop.do(r.Forget("shop", 1))
    assert (covered("before"), covered("after")) == ([], [DB, WEB])


def test_restore(shop):
    shop.create(DISK)
    shop.do(r.Checkpoint("shop"))
    earlier = shop.data()
    shop.move()
    later = shop.data()
    shop.do(r.Restore("shop", 1), back=later)
    assert (shop.running(), shop.data()) == (shop.homes, earlier)
    shop.do(r.Undo("shop"), back=later)
    if shop.spans:
        assert shop.warned("repeat the command with lyon/shop")
        shop.do(r.Undo("lyon/shop"))
    assert shop.data() == later != earlier


def test_backup_and_schedule(shop, tmp_path):
    def backed_up(is_meant):
        contents = {key: disks for service in shop.backups.values() for key, disks in service.writes.items()}
        return sorted(disk for it in shop.do(r.Backups("shop")) if is_meant(it) for disk in contents[it.id])

    shop._has_targets = True
    shop.do(r.AddTarget("nas", str(tmp_path / "nas")), "paris")
    shop.do(r.AddTarget("nas", str(tmp_path / "nas"), shop.do(r.ShowTargetKey(), "paris").key), "lyon")
    shop.create(ve='tags = ["prod"]')
    shop.do(r.RunBackup("shop", note="before"))
    shop.do(schedule := r.AddSchedule("prod", Schedule(every="5 min")))
    assert shop.warned("leaves out lyon/shop") == shop.spans
    if shop.spans:
        shop.do(r.TagVe("shop", ("prod",)))
        assert shop.warned("luc --site lyon backup schedule add")
        shop.do(schedule, "lyon")
    shop.move()
    shop.do(r.RunBackup("shop", note="after"))
    assert backed_up(lambda it: it.note == "before") == backed_up(lambda it: it.note == "after") == [DB, WEB]
    known = {it.id for it in shop.do(r.Backups("shop"))}
    shop.pass_time(400.0)
    assert {*backed_up(lambda it: it.id not in known)} == {*VMS}
    shop.refused(r.RestoreBackup("shop"), "luc stop|--as")
    shop.do(r.RunBackup(tags=("prod",), note="by tag"))
    assert backed_up(lambda it: it.note == "by tag") == [DB, WEB]
    shop.do(r.RemoveSchedule("prod"))
    assert shop.warned("leaves out lyon/shop") == (shop.spans or shop.migrates)


def test_suspend(shop):
    shop.set_up()
    data = shop.data()
    shop.do(r.Suspend("shop"))
    assert (shop.running(), {shop.domain(vm).state for vm in VMS}) == ({}, {"sleeping"})
    shop.do(r.Resume("shop"))
    assert (shop.running(), shop.data()) == (shop.homes, data)


def test_data_disks(shop):
    shop.set_up(DISK)
    data, snapshot = shop.data()["sales+disk"], shop.do(r.SnapshotDisk("sales"))
    shop.write()
    shop.do(r.DetachDisk("sales"))
    assert not shop.domain(DB).spec.disks
    shop.do(r.RevertDisk("sales", int(snapshot.image.partition("@")[2])), back=["sales+disk"])
    shop.do(r.AttachDisk("sales", DB))
    shop.do(r.ResizeDisk("sales", 2))
    assert shop.data()["sales+disk"] == data
    shop.do(r.CreateDisk("logs", 3))
    shop.refused(r.AttachDisk("logs", "shop.typo"), "typo")
    shop.do(r.AttachDisk("logs", DB))
    assert {it.name: it.size_gib for it in shop.domain(DB).spec.disks} == {"sales": 2, "logs": 3}
    shop.do(r.DetachDisk("sales"))
    if shop.spans:
        shop.refused(r.AttachDisk("sales", WEB), "luc migrate shop.web lyon")
        shop.do(r.Migrate(WEB, "lyon"))
    shop.do(r.AttachDisk("sales", WEB))
    assert shop.data()["sales+disk"] == data
    shop.do(r.DetachDisk("logs"))
    shop.do(r.DeleteDisk("logs"))
    shop.do(r.DetachDisk("sales"))
    shop.do(r.DeleteDisk("sales"), "lyon" if shop.spans else "")
    assert not [disk for site in shop.sites for disk in shop.of(site, DISKS)]


@with_sites(hosts=2)
def test_pools(shop):
    pools = tuple(PoolRow(name, size_bytes=1 << 40, free_bytes=1 << 40) for name in ("fast", "bulk"))
    for host in ("h2", "h4"):
        shop.simulation.transmit(host, HOST, HOST, PoolsMeasured(pools))
    shop.set_up(db='pool = "fast"')
    assert (shop.domain(DB).host.name in ("h2", "h4"), shop.domain(DB).spec.pool) == (True, "fast")
    shop.refused(r.Edit(DB, Edits(pool="tape")), "tape")
    shop.do(r.Edit(DB, Edits(pool="bulk")))
    assert shop.domain(DB).spec.pool == "bulk"


@with_sites(hosts=2)
def test_devices(shop):
    shop.create(db="devices = { gpu = 1 }")
    if shop.migrates:  # as between two hosts
        shop.refused(r.Migrate("shop", "lyon"), f"luc stop {DB}")
    shop.do(r.Stop(DB))
    shop.move()
    shop.do(r.Start(DB))
    assert dict(shop.domain(DB).spec.counted) == dict(shop.domain(DB).host.counted) == {"device:gpu": 1}
    assert shop.running() == shop.homes


def test_lan_nic(shop):
    shop.create(db=f'lan = "{LAN}"')
    nics = shop.domain(DB).spec.links
    assert (f"the LAN {LAN} of lyon" in shop.move()) == shop.migrates
    hog = '[ve]\nname = "hog"\nimage = "mini"\n[[vm]]\nname = "x"'
    shop.do(r.Run(file=VeFile(hog)), shop.home)
    shop.do(r.Workload("hog", "cpu:100"), shop.home)
    shop.do(r.Workload(DB, "cpu:100"))
    shop.pass_time(150.0)
    assert shop.domain(DB).host.strained
    assert (shop.running()[DB], shop.domain(DB).spec.links) == (shop.home, nics)
    shop.do(r.Edit(WEB, Edits(nics=(NicEdit(lan=LAN),))))
    assert [*shop.domain(WEB).spec.lan_names] == [LAN]


def test_published_port_and_floating_ip(shop):
    def sites_with(is_meant):
        return {site for site in shop.sites if any(map(is_meant, shop.of(site, PUBLISHED)))}

    floating = '[network]\n[[publish]]\nport = 80\nto = "{}:80"\naddress = "192.168.1.50"\n'
    if shop.spans:
        shop.refused(r.Run(file=shop.file(floating.format("web,db"))), "put these VMs in one site")
    shop.create(floating.format("db"))
    shop.move(force=True)  # simulated sites share one LAN
    assert sites_with(lambda it: it.addresses == {"192.168.1.50": "shop"}) == {shop.home}
    shop.do(r.Edit(DB, Edits(ports=(PortEdit(5432),))))
    assert sites_with(lambda it: "5432" in str(it)) == {*shop.homes.values()}
    for site in ({*shop.sites} - {shop.home}).pop(), shop.home:
        shop.do(r.Migrate(DB, site, force=True), shop.running()[DB])
        assert sites_with(lambda it: it.addresses) == {site}


@with_sites(strategy="queue")
def test_jobs(shop):
    job = '[ve]\nname = "sums"\nimage = "mini"\n{}\n[[vm]]\nname = "x"\n[job]\n'
    shop.create()
    if shop.spans:
        spanning = VeFile(job.format('sites = ["paris", "lyon"]'))
        shop.refused(r.Submit(files=(r.JobFile(spanning),)), "take this line out")
    shop.do(r.Submit(files=(r.JobFile(VeFile(job.format(""))),)))
    shop.pass_time(30.0)
    if shop.migrates:
        shop.refused(r.Migrate("sums", "lyon"), "luc --site lyon job submit")
    shop.move()
    assert shop.running() == shop.homes | {"sums.x": shop.named_site or "paris"}
    shop.do(r.Cancel("sums"))
    shop.do(r.Submit(files=(r.JobFile(VeFile(job.format("")), name="more"),)), "lyon")
    shop.pass_time(30.0)
    assert shop.running() == shop.homes | {"more.x": "lyon"}


@with_sites(hosts=2)
def test_plasma_rules(shop):
    rules = '[[vm]]\nname = "log"\n{}\n[constraints]\nplasma = "spread({{web, db}}); gather({{db, log}});"'
    if shop.spans:
        shop.refused(r.Run(file=shop.file(rules.format(""))), "put these VMs in one site")
    shop.homes["shop.log"] = shop.home
    shop.set_up(rules.format('site = "lyon"' if shop.spans else ""))
    host = shop.domain(DB).host
    assert shop.domain(WEB).host is not host is shop.domain("shop.log").host
    shop.do(r.Stop("shop.log"))
    shop.do(r.Start("shop.log"))
    assert shop.domain("shop.log").host is host
    if shop.spans:
        shop.refused(r.Migrate(DB, "paris"), "luc migrate shop SITE")
        shop.do(r.Migrate("shop", "paris"))
        assert shop.domain(WEB).host is not shop.domain(DB).host is shop.domain("shop.log").host
    shop.refused(r.Migrate(WEB, shop.domain(DB).host.name), "spread")


def test_quotas(shop):
    secret = shop.do(r.CreateToken("anna", Role.OPERATE)).secret
    shop.do(r.SetQuota("token:anna", cpus=4))
    shop.create()
    shop.do(r.Give("shop", "token:anna"))
    shop.move()
    with shop.as_user(secret):
        shop.refused(r.Edit(DB, Edits(cpu=4)), "quota")
    shop.do(r.SetQuota("token:anna", cpus=10))
    with shop.as_user(secret):
        shop.do(r.Edit(DB, Edits(cpu=4)))
        shop.do(r.Reboot(DB))
    assert shop.domain(DB).spec.cpu == 4
    if shop.spans:
        shop.do(r.SetQuota("token:anna", cpus=5))
        shop.do(r.Migrate(WEB, "lyon"))
        assert {it.site: it.cpus for it in shop.do(r.Quotas())[0].shares if it.cpus} == {"lyon": 5}


async def sign_on(agent, provider, folder):
    client, now_s = (await read_records(agent)).access.oidc, int(time.time())
    begun = code_flow.start(client.settings, "")
    query = dict(parse_qsl(urlsplit(begun.url).query))
    claims = {"iss": provider.url, "aud": "luc", "sub": "1", "iat": now_s, "exp": now_s + 300}
    claims |= {"nonce": query["nonce"], "groups": ["staff"], "name": "anna"}
    provider.documents["/token_endpoint"] = {"id_token": jwt.encode({"alg": "ES256"}, claims, KEY)}
    proved = code_flow.finish(client, OidcFinish("", begun.verifier, "code", query["state"]), "")
    logins = Logins(agent, str(folder / "gate"), WebSettings(1), Cache(lambda: read_records(agent)))
    return await logins._by_oidc(proved)


@pytest.fixture
def provider(tmp_path):
    keys = create_keys(tmp_path, "provider", LOOPBACK)
    with Provider(SimpleNamespace(config=SimpleNamespace(security=keys), ca=tmp_path / "ca.pem")) as provider:
        threading.Thread(target=provider.serve_forever, args=(0.05,)).start()
        yield provider
        provider.shutdown()


def test_oidc_login(provider, shop, tmp_path):
    shop.do(provider.enable)
    anna = shop.federation.run(sign_on(shop.federation.agents["h1"], provider, tmp_path))
    shop.create()
    shop.do(r.SetQuota(anna.user, cpus=4))
    shop.do(r.Give("shop", anna.user))
    shop.move()
    with shop.as_user(anna.secret):
        shop.refused(r.Give("shop", ""), "admin")
        shop.do(r.Stop("shop"))
    assert not shop.running()


def test_console(shop, monkeypatch):
    async def serve_line(agent, kind, vm, host, client):
        opened.append((agent.cell.name, kind, vm, host))
        await client.write(OPENED)

    opened = []
    monkeypatch.setattr("lucos.agent.operations.guests.serve_line", serve_line)
    shop.set_up()
    for request in (r.Console(DB), r.Screen("db")):
        shop.do(request)
        assert opened.pop() == (shop.home, request.op, DB, shop.domain(DB).host.name)


def test_metrics_and_alerts(shop):
    shop.set_up('[backup]\nevery = "5 min"')  # no site has a target
    shop.pass_time(120.0)
    subjects = {it.subject.split()[0] for it in shop.do(r.Alerts()) if it.kind == "backup"}
    here = shop.named_site or "paris"
    assert subjects == {"shop" if site == here else f"{site}/shop" for site in shop.homes.values()}
    metrics = shop.do(r.Metrics())
    assert ('luc_site_fault{site="lyon",kind="backup"' if shop.home != here else f'vm="{DB}"') in metrics
    rows = [*shop.do(r.Ps()), *shop.do(r.SiteVms())]
    assert sorted(it.id.rpartition("/")[2] for it in rows if it.backup) == [DB, WEB]


@with_sites(hosts=2)
def test_drain(shop):
    shop.set_up()
    shop.do(r.Workload(DB, "cpu:100"))
    data, host = shop.data(), shop.domain(DB).host
    assert not shop.do(r.Drain(host.name, wait=True), shop.home).stuck
    shop.pass_time(150.0)
    assert (host.domains, shop.running(), shop.data()) == ({}, shop.homes, data)


def test_images(shop, monkeypatch):
    async def check_image(agent, name, check=SiteAgent.check_image):
        if name == "gold" and agent.cell.name not in holders:
            raise UnknownObject("there is no image gold")
        return await check(agent, name)

    async def offer(context, request):
        await context.agent.check_image(request.reference)
        return ImageOffer("ticket", 0, "")

    async def pull(context, request):
        holders.add(context.agent.cell.name)
        return PulledImage(request.image, 1, 0)

    holders = {shop.named_site or "paris"}
    monkeypatch.setattr(SiteAgent, "check_image", check_image)
    for kind, handler in ((r.OfferImage, offer), (r.PullImage, pull)):
        monkeypatch.setitem(TABLE, kind, dataclasses.replace(TABLE[kind], handler=handler))
    note = shop.set_up(image="gold", db='disk = "fresh"')
    shop.do(r.Stop(DB))
    shop.do(r.Start(DB))
    assert (shop.domain(DB).image, shop.data()[DB], shop.home in holders) == ("gold", set(), True)
    assert ("the image gold of lyon" in note) == shop.migrates


def test_stopped_vms(shop):
    shop.create(DISK)
    data = shop.data()
    shop.do(r.Stop("shop"))
    shop.move()
    for start in (r.Start("shop"), r.Run(file=shop.file(DISK))):
        assert not shop.running()
        shop.do(start)
        assert (shop.running(), shop.data()) == (shop.homes, data)
        shop.do(r.Stop("shop"))


# --- Beside the table ---------------------------------------------------------------------------------------

migrated = pytest.mark.parametrize("shop", [Situation.MIGRATED], indirect=True)


@migrated
def test_a_twin_of_a_migrated_ve_needs_a_named_site(shop):
    shop.set_up()
    twin = r.Run(file=VeFile(shop.file().text.replace("web", "a").replace("db", "b")))
    shop.refused(twin, "exists already")
    shop.set_outage("lyon", "cut")
    shop.refused(twin, "add --site paris")
    shop.do(twin, "paris")
    assert shop.running() == shop.homes | {"shop.a": "paris", "shop.b": "paris"}


@migrated
def test_a_migrated_ve_can_come_to_span_sites(shop):
    shop.set_up()
    file = shop.file(ve='sites = ["lyon", "paris"]')
    shop.do(r.Apply(file=file, plan=shop.do(r.Plan(file=file)).plan))
    assert shop.warned("luc ve add-site shop paris")
    shop.do(r.AddSite("shop", "paris"))
    shop.pass_time(150.0)
    assert sorted(shop.do(r.Info("shop")).facts["sites"]) == ["lyon", "paris"]
    assert shop.running() == shop.homes
