"""paris offers a target to its shops over real TLS links. lyon is behind NAT."""

import asyncio
import json
import shlex
import subprocess
from contextlib import ExitStack, closing, contextmanager
from copy import copy

import pytest
from msgspec.structs import replace

from lucos.api import Client, requests
from lucos.backups.control import offer_server, service
from lucos.backups.control.health import examine_backups
from lucos.backups.control.runner import BackupRunner
from lucos.backups.control.site_targets import SiteTargets
from lucos.backups.operations import restore, settings, upkeep
from lucos.backups.operations.run import SCHEDULER
from lucos.backups.rows import target_of
from lucos.cli.main import main
from lucos.common.errors import Refused
from lucos.control.context import Caller, Context, drop_event
from lucos.control.federation.service import Sites
from lucos.disks.service import control
from lucos.environments.backups.offers import Offer
from lucos.environments.backups.records import SCRUB, TARGETS, State
from lucos.images.blobs import Blobs
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.chunks import CHUNK_BYTES
from lucos.images.stores import FileStore, StoreFailed
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.sites.shared.sections import read_entries
from lucos.sites.shared.tags import SITE_TAGS
from lucos.sites.tls_link import TlsLink
from lucos.storage import protocol
from lucos.storage.backups.known_targets import KnownTargets, Place
from lucos.storage.daemon import ServiceSettings
from lucos.storage.repository import Repository, Target
from lucos.storage.repository.target import CONFIG, Objects
from support.cells.served import served_cells
from support.images.backups import content, flip, noise
from support.images.s3_endpoint import DUMMY, endpoint  # noqa: F401
from support.images.simulated_backups import disk_service, nobody
from support.ports import free_port

pytestmark = pytest.mark.slow

PACK = "data/ab/" + "ab" * 16


class Chain:
    def __init__(self, cells, folder, capfd, stack):
        self.cells, self.net, self.run, self.folder = cells, cells.net, cells.run, folder
        self.drive, self._capfd, self._stack, self.controllers = folder / "drive", capfd, stack, {}
        for site in self.net:
            self.start(site)
        self.tag("lyon")

    def tag(self, site):
        root = Context(self.net["paris"], Caller("root"), drop_event)
        self.run(SITE_TAGS.update(root, "site tag", site, lambda _: ("shop",)))

    def start(self, site):
        controller = self.controllers[site] = SiteTargets(self.net[site])
        self._stack.callback(lambda: self.run(controller.close()))
        self.run(controller.step())

    def join(self, site):
        self.run(self.net.join(site))
        self.run(self.net.exchange())
        self.tag(site)
        self.start(site)

    def luc(self, line, *, at="paris", fails=False):
        with pytest.raises(SystemExit) as end:
            main([*shlex.split(line), "--socket", str(self.net[at].socket)])
        out, err = self._capfd.readouterr()
        assert bool(end.value.code) == fails, out + err
        assert "internal error" not in out + err
        return json.loads(out) if "json" in line else " ".join((out + err).split())

    def rows(self, line, *fields, at="paris"):
        return [tuple(row[it] for it in fields) for row in self.luc(f"{line} --format json", at=at)]

    def offer(self, options="", **how):
        return self.luc(f"backup target add office {self.drive} --for-sites tag:shop {options}", **how)

    def target(self, site):
        return target_of(self.run(TARGETS.get(self.net[site], "office")).access)

    def run_ve(self, site, name="till", more=""):
        (path := self.folder / "ve.luc").write_text(
            f'[ve]\nname="{name}"\nimage="mini"\n[[vm]]\nname="db"\n{more}'
        )
        self.luc(f"--site {site} run {path}")

    def write(self, site, seed, size_bytes=100_000):
        with Repository.open(self.target(site)) as repository:
            return repository.write("till", documents={"data": noise(seed, size_bytes)}).id


@pytest.fixture
def chain(tmp_path_factory, capfd, monkeypatch):
    monkeypatch.setattr(
        service, "ask_service", lambda *it: asyncio.to_thread(asyncio.run, disk_service([], *it))
    )
    for module in (settings, restore):
        monkeypatch.setattr(module, "hosts_without", nobody)
    with served_cells(folder := tmp_path_factory.mktemp("o"), hidden=True) as cells, ExitStack() as stack:
        yield Chain(cells, folder, capfd, stack)


@contextmanager
def real_disk_service(folder):
    with closing(Blobs([FileStore(store := folder / "store")])) as blobs:
        config = ServiceSettings(
            "h1", folder / "guests", folder / "s", "127.0.0.1", free_port(), (str(store),)
        )
        with subprocess.Popen(config.command()) as process:
            try:
                wait_until(lambda: control.answers(config.folder), PATIENCE_S, "the disk service")
                yield blobs, lambda request: control.ask(config.folder, request)
            finally:
                process.kill()


def test_one_command_serves_later_shops_and_one_key_outlives_all_sites(chain, monkeypatch):
    assert "no site has the tag" in chain.offer("--for-sites tag:shpo", fails=True)
    assert not chain.drive.exists()
    assert "offered to lyon" in chain.offer("--every 6h --keep-last 1")
    chain.join("nantes")
    chain.run_ve("lyon")
    chain.run_ve("nantes", more='[backup]\nevery = "2 days"\n')
    for site, every in (("lyon", "6 h"), ("nantes", "2 days")):
        rows = chain.rows("backup schedule ls", "ve", "schedule", at=site)
        assert [schedule["every"] for ve, schedule in rows if ve == "till"] == [every]
        chain.luc("backup create till", at=site)
        assert chain.rows("backup ls", "site", at=site) == [(site,)]
    chain.luc("backup create till", at="lyon")
    assert "deleted 1 backup" in chain.luc("backup prune --yes", at="lyon")
    keys = {chain.target(site).key for site in chain.net}
    assert len(keys) == 3
    assert not any(key in str(chain.run(read_entries(chain.net["lyon"]))) for key in keys)
    assert "only its own" in chain.luc("backup ls --target office@nantes", at="lyon", fails=True)
    assert "only lyon" in chain.luc("backup create --cluster --target office@lyon", fails=True)
    chain.luc("backup restore till --target office@lyon --as till1")
    assert chain.rows("ps --local", "id") == [("till1.db",)]
    with chain.cells.lyon_cut(exchange=False):
        chain.luc("site rm lyon --yes")
    chain.luc("backup ls", at="lyon", fails=True)
    assert "--target office@SITE" in chain.luc("backup restore till", fails=True)
    assert "read 1 backup" in chain.luc("backup verify till --target office@lyon")
    monkeypatch.setenv("LUC_BACKUP_KEY", chain.target("paris").key)
    assert chain.rows(f"backup ls --target {chain.drive}/luc-sites/lyon", "site") == [("lyon",)]


def test_the_default_schedule_runs_until_the_tag_goes(chain):
    assert "only VEs with a schedule" in chain.offer()
    assert "02:00" in chain.offer("--at '02:00 Europe/Paris' --keep-daily 7")
    chain.run_ve("lyon")
    runner = BackupRunner(chain.net["lyon"])

    async def one_round():
        await runner.step()
        while runner._tasks:
            await asyncio.wait(runner._tasks.values())

    chain.run(one_round())
    assert not [it.text for it in chain.run(examine_backups(chain.net["lyon"])) if it.status != "ok"]
    assert "prune --target office@SITE --keep-daily 7" in chain.offer("--append-only")
    assert "no further backups of lyon go to office" in chain.luc("site tag lyon --remove shop")
    chain.run(chain.controllers["lyon"].step())
    assert not chain.rows("backup schedule ls", "ve", at="lyon")
    assert chain.rows("backup ls till --target office@lyon", "name") == [("till",)]


def test_a_disk_crosses_a_link_that_reconnects_and_comes_back(chain, monkeypatch):
    chain.offer()
    receive, cuts = offer_server._Connection._receive, []

    async def cut_within_packs(self, bytes_max):
        if bytes_max > 2**20 and len(cuts) < 2:
            self.buffer += await self.stream.read()
            cuts.append(bytes_max)
            if len(cuts) == 2:
                raise EOFError  # as after a restart of the agent
            chain.net.cut("lyon")
            chain.net.heal("lyon")
        return await receive(self, bytes_max)

    monkeypatch.setattr(offer_server._Connection, "_receive", cut_within_packs)
    whole = chain.target("paris")
    with real_disk_service(chain.folder / "shop") as (blobs, ask):
        with blobs.protecting():
            chunks = ((index, noise(index, CHUNK_BYTES)) for index in range(80))
            Catalogue(blobs).add("db", blob := blobs.create(80 * CHUNK_BYTES, chunks=chunks))
        expected = content(blobs.open(blob))
        backup = ask(protocol.BackUp("1", chain.target("lyon"), "till", {"db": "db"}))
        assert len(cuts) == 2
        assert not ask(protocol.VerifyBackups("2", chain.target("lyon"))).damaged
    for site, target in (("lyon", chain.target("lyon")), ("paris", whole.of_site("lyon"))):
        with real_disk_service(chain.folder / site) as (blobs, ask):
            ask(protocol.RestoreDisk("3", target, backup.id, "db", "copy", "", False))
            assert content(blobs.open(Catalogue(blobs).get("copy").blob)) == expected
    other_host = KnownTargets(chain.folder / "known")
    other_host.add([whole])
    other_host.keep_only([], lambda: [Place.of(target)])
    assert other_host.find(Place.of(target)) == target


def test_a_shop_stays_within_its_repository_and_its_limit(chain, monkeypatch):
    chain.offer()
    first = chain.write("lyon", 1)
    with closing(Objects(chain.target("lyon"))) as objects:
        for call in (objects.get, objects.sizes, lambda name: objects.delete([PACK, name])):
            with pytest.raises(StoreFailed, match="no object of that name"):
                call(f"data/../../../{CONFIG}")
        objects.add(PACK, b"abc")
        objects.replace(PACK, b"ab")
        with pytest.raises(StoreFailed, match="smaller"):
            objects.replace(PACK, b"abc")
        objects.delete([PACK])
    with pytest.raises(Refused, match="wrong key"):
        Repository.open(Target(str(chain.drive), chain.target("lyon").key))
    monkeypatch.setattr(Offer, "limit_bytes", lambda *_: 2_000_000)
    with pytest.raises(StoreFailed, match=r"lyon has .* its limit"):
        chain.write("lyon", 2, 1_800_000)
    chain.luc(f"backup rm {first} --yes", at="lyon")
    second = chain.write("lyon", 2, 1_600_000)
    chain.luc(f"backup target add office {chain.drive} --append-only")
    assert "append-only" in chain.luc(f"backup rm {second} --yes", at="lyon", fails=True)
    chain.luc(f"backup rm {second} --yes --target office@lyon")


def test_an_unmounted_drive_takes_nothing_and_a_withdrawal_deletes_nothing(chain):
    chain.luc(f"backup target add office {chain.drive}")
    chain.luc(f"backup target add office {chain.folder}/usb", at="lyon")
    assert "in lyon: it is called office-2" in chain.offer()
    chain.luc("backup target rm office --yes", at="lyon")
    chain.run(chain.controllers["lyon"].step())
    assert chain.rows("backup target ls", "name", "address", at="lyon") == [("office", "site://paris/office")]
    away = chain.drive.rename(chain.folder / "away")
    chain.drive.mkdir()
    with pytest.raises(StoreFailed, match="no backups in"):
        chain.write("lyon", 1)
    assert not [*chain.drive.iterdir()]
    away.rename(chain.drive)
    backup_id, target = chain.write("lyon", 1), chain.target("lyon")
    with Repository.open(target) as repository:
        backup = repository.backup(backup_id)
        restoring = repository.sessions.keep("till", backup.documents["data"])
    chain.luc("backup target withdraw office")
    assert not chain.rows("backup target ls", "name", at="lyon")
    with Repository.open(target) as repository:
        assert repository.document(backup, "data") == noise(1, 100_000)
        repository.sessions.end(restoring)
        with pytest.raises(StoreFailed, match="not offered"):
            repository.remove([backup_id])


def test_a_new_server_owns_the_backups_and_another_site_takes_over_the_drive(chain, monkeypatch):
    chain.offer("--keep-last 1")
    chain.run_ve("lyon")
    chain.luc("backup create till", at="lyon")
    with chain.cells.lyon_cut(exchange=False):
        chain.cells.paris.call(requests.ReplaceSite("lyon", site_is_off=True))
    old = chain.target("lyon")
    del chain.net["lyon"]
    chain.join("lyon")
    with pytest.raises(StoreFailed):
        Repository.open(old)
    chain.luc("backup restore till", at="lyon")
    chain.luc("backup create till", at="lyon")
    assert "deleted 1 backup" in chain.luc("backup prune --yes", at="lyon")
    chain.join("nantes")
    monkeypatch.setenv("LUC_BACKUP_KEY", chain.target("paris").key)
    chain.drive = chain.drive.rename(chain.folder / "carried")
    Client(chain.net["nantes"].socket).call(requests.SiteLogin(chain.cells.token))
    chain.offer("--key", at="nantes")
    (taken,) = chain.run(TARGETS.values(chain.net["nantes"]))
    assert (taken.is_remote, taken.schedule.keep_last) == (False, 1)
    assert chain.rows("backup ls", "name", at="lyon") == [("till",)]


def test_the_head_office_scrubs_the_backups_of_shops(chain):
    chain.offer("--scrub-days 1")
    backup, paris = chain.write("lyon", 1), chain.net["paris"]
    flip(max(chain.drive.glob("luc-sites/lyon/data/*/*"), key=lambda it: it.stat().st_size), 50_000)
    chain.run(upkeep.scrub_target(Context(paris, SCHEDULER, drop_event), State("office", SCRUB)))
    findings = chain.run(examine_backups(paris))
    assert f"these backups on office@lyon are damaged: {backup}" in [each.text for each in findings]


def test_the_host_with_the_drive_serves(chain):
    chain.offer()
    first, address = chain.net["paris"], chain.net.address()
    second = copy(first)
    second.config = replace(first.config, agent=replace(first.config.agent, listen=address))
    second.sites, first.node = Sites(second, TlsLink), "h2"
    first.members = lambda: [replace(it, transport_port=7410) for it in second.members()]
    server = offer_server.OfferServer(second)
    second.sites.serve(offer_server.OBJECTS, server.serve)
    chain.run(second.sites.refresh())
    try:
        chain.run(TARGETS.lease("h1", 3600.0, "office").acquire(second))
        chain.write("lyon", 1)
        assert server._sites["office", "lyon"].used_bytes
    finally:
        chain.run(second.sites.close())


def test_s3_credentials_stay_at_the_head_office(chain, endpoint):  # noqa: F811
    bucket = f"s3://images/luc?endpoint={endpoint}&region=us-east-1"
    chain.cells.paris.call(requests.AddTarget("office", bucket, credentials=DUMMY))
    chain.cells.paris.call(requests.OfferTarget("office", "tag:shop"))
    backup = chain.write("lyon", 1, 2**21)
    assert chain.target("lyon").credentials.keys() == {"socket"}
    assert "read 1 backup" in chain.luc("backup verify --target office@lyon")
    assert "none damaged" in chain.luc("backup verify", at="lyon")
    assert "deleted 1 backup" in chain.luc(f"backup rm {backup} --yes", at="lyon")
