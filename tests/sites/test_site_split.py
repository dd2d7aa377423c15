"""A split with real keys, files and image stores. The registries are simulated, and no agent runs."""

from contextlib import closing, contextmanager, suppress
from functools import partial
from itertools import count, cycle, islice
from random import Random
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from lucos.actors.ports import RegistryGet, RegistryPut, RegistryReply
from lucos.actors.simulated.registry import SimulatedRegistryStore
from lucos.agent import admin
from lucos.agent.tables import TABLES
from lucos.cluster import pki
from lucos.cluster.etcd import member
from lucos.cluster.etcd.identity import IDENTITY, new_identity
from lucos.cluster.etcd.member import client_url
from lucos.cluster.etcd.state_file import KnownRegistry, known, remember
from lucos.cluster.join import host_detection, systemd
from lucos.cluster.renewal.key_files import KeyFiles
from lucos.common.atomic_files import write_durably
from lucos.common.errors import Busy, Refused, Unreachable
from lucos.common.retries import Attempts
from lucos.control.config import AgentConfig, Identity, Images, RegistryConfig, Security
from lucos.control.federation.directory import DIRECTORY, Directory
from lucos.control.roster import NAMES, Named, Roster
from lucos.disks.store.storage_hosts import StorageHost
from lucos.environments.publishing.floating_ips import ADDRESSES
from lucos.environments.publishing.ports import PUBLISHED, Entrance, Published
from lucos.environments.records.ves import VES
from lucos.images.blobs import Blobs
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.maintenance import garbage_collection
from lucos.images.stores.files import FileStore
from lucos.images.stores.registry import IMAGE_RECORDS, RegistryStore
from lucos.model import VirtualEnvironment, VmSpec
from lucos.model.vm.data_disk import DataDisk
from lucos.networks.settings import HOST_NETWORKS, HostNetworks
from lucos.registry.client import put
from lucos.registry.table import OnSplit
from lucos.resources.ownership import HOSTS, VMS, Claim
from lucos.sites.split import chunks, keys, participant, switch
from lucos.sites.split.controller import Splitter
from lucos.sites.split.fates import DIVIDERS
from lucos.sites.split.participant import Participant
from lucos.sites.split.plan import Plan
from lucos.sites.split.record import REPORTS, SPLIT, Phase, Place, Split
from lucos.sites.split.records import Blocking, image_records, result, values_in
from lucos.sites.split.services import SplitServices, seeds_of
from lucos.storage.registry_bar import BarredConnection
from lucos.volumes.lineage import Lineage, Seal, Volume, VolumeState, Why
from lucos.volumes.records import DISKS, VOLUMES, DiskRecord
from support.etcd_members import address as loopback

PLACES = {f"h{n}": Place(loopback(n), 7411, "paris" if n == 1 else "nantes") for n in (1, 2, 3)}
START = Split("1", "nantes", 7, {h: PLACES[h] for h in ("h2", "h3")}, {"h1": PLACES["h1"]}, "h1", "h2", "h3")
CHUNK_BYTES = 4096


class Crash(BaseException):
    pass


class Registry:
    """Admits the certificates of one CA."""

    def __init__(self, config, registry_id="old"):
        self.store, self.ca = SimulatedRegistryStore(), KeyFiles(config.security).authorities()
        self.caller, self.url = Blocking(self), client_url(config.agent.listen)
        self.set(IDENTITY, "", identity := replace(new_identity(0), id=registry_id))
        self.known = KnownRegistry(identity.id, {config.agent.node: self.url})

    def answer(self, request, _until_s):
        return self.store.answer("", request, 0.0)

    def close(self):
        pass

    def set(self, table, name, value):
        result(table.update(self.caller, name, lambda _: value))

    def __getitem__(self, table):
        return values_in(self.caller.snapshot(), table)


class Host(SplitServices):
    def __init__(self, cluster, name):
        folder, address = cluster.folder / name, PLACES[name].address
        folder.mkdir()
        ca = cluster.folder / "ca"
        files = ca / "ca.pem", *pki.issue_certificate(ca, name, [address]), ca / "keyring"
        for path in (*files, ca / "ca.key"):
            (folder / path.name).write_bytes(path.read_bytes())
        me = Identity(name, address, PLACES[name].site, seeds=(f"{loopback(2)}:7411",), state_dir=str(folder))
        security = Security(*(str(folder / path.name) for path in files))
        images = Images(("luc:",), offer=True, port=1)
        super().__init__(
            AgentConfig(me, security, registry=RegistryConfig(managed=True), images=images), TABLES
        )
        self.cluster, self.name, self.files = cluster, name, KeyFiles(security)
        self.participant = Participant(self)

    def connect(self, endpoints, security):
        cluster, certificate = self.cluster, KeyFiles(security).certificate()
        reachable = [cluster.new] if self.name in cluster.cut else [cluster.new, cluster.old]
        found = [it for it in reachable if it and it.url in endpoints and it.ca.signer_of(certificate)]

        def answer(request, until_s):
            if not found:
                return RegistryReply(0, False, error="no answer")
            reply = found[0].answer(request, until_s)
            if not isinstance(request, RegistryGet):
                cluster.effect(request.key)
            return reply

        return Blocking(SimpleNamespace(answer=answer, close=lambda: None))

    def open_store(self, address):
        return FileStore(self.cluster.folder / address)

    def has_voter_among(self, hosts):
        return not {*hosts} <= {*self.cluster.old[IDENTITY][""].gone}

    def found_registry(self, registry_id, values):
        assert all(self.cluster.hosts[name].participant.held for name in START.moving)
        new = self.cluster.new = Registry(self.config, registry_id)
        remember(self.config, new.known)
        self.cluster.effect("an empty registry")
        for key, value in values.items():
            assert result(put(new.caller, key, value))

    def copy_registry(self, ca_key):
        self.cluster.effect("a learner")

    def reload_disks(self):
        self.cluster.effect("a new disk service")

    def step(self):
        try:
            with suppress(Unreachable, Busy):
                self.participant.step()
            if self.participant.must_hold:
                self.participant.hold()
            split = self.cluster.split
            held = any(host.participant.held for host in self.cluster.hosts.values())
            if self.name == split.leader and split.phase is Phase.COMMITTED and not held:
                self.participant.drop_moved_records(split)
                self.cluster.old.set(SPLIT, "", replace(split, phase=Phase.DONE))
        except Crash:
            self.participant.close()
            self.participant = Participant(self)


class EtcdHost(Host):
    """The site's registry is a real etcd."""

    found_registry, copy_registry = SplitServices.found_registry, SplitServices.copy_registry

    def connect(self, endpoints, security):
        if self.cluster.old.url in endpoints or self.cluster.split.phase.undecided:
            return super().connect(endpoints, security)
        return SplitServices.connect(self, endpoints, security)

    def records(self):
        with closing(Blocking(member.records(self.config))) as registry:
            return registry.snapshot()

    def cut_power(self):
        member.service(self.config).stop()
        self.participant.close()
        self.participant = Participant(self)


class Cluster:
    """`shop` runs in nantes, and `blog` in paris. The only copy of each disk is on the other side."""

    def __init__(self, folder, monkeypatch, kind=Host):
        self.folder, self.cut, self.new, self.images = folder, set(), None, {}
        self.effect = lambda _what: None
        pki.create_authority(folder / "ca")
        pki.create_keyring(folder / "ca/keyring")
        self.hosts = {name: kind(self, name) for name in PLACES}
        old = self.old = Registry(self.hosts["h1"].config)
        for name, host in self.hosts.items():
            remember(host.config, old.known)
            old.set(NAMES, name, Named("", PLACES[name].address, witness=False))
            old.set(HOSTS, name, b"")
        for name in ("h1", "h2"):
            old.set(
                IMAGE_RECORDS, f"hosts/{name}/", msgspec.json.encode(StorageHost(f"{PLACES[name].address}:1"))
            )
        for image in ("debian", "shop.iso"):
            self.add_image(image, "h1")
        for ve, host, store in (("shop", "h3", "h1"), ("blog", "h1", "h2")):
            self.set_ve(ve)
            self.set_volume(f"{ve}.db", host)
            old.set(VMS, f"{ve}.db", Claim((host,), 1))
            self.add_image(f"{ve}.db", store, of="vm")
        old.set(DISKS, "orders", DiskRecord(DataDisk("orders"), "shop.db"))
        shop, blog = (Entrance(ve, 1, "10.64.0.0/24", 1400, (2,), 80) for ve in ("shop", "blog"))
        old.set(PUBLISHED, "", Published({80: blog}, {"192.0.2.9:80": shop}))
        old.set(ADDRESSES, "192.0.2.9", b"")
        old.set(DIRECTORY, "", Directory("paris", "paris", {"paris": 0}))
        old.set(SPLIT, "", START)
        for module in (keys, participant, switch):
            monkeypatch.setattr(module, "write_durably", self._write)

    def _write(self, path, *content):
        write_durably(path, *content)
        self.effect(path)

    @property
    def split(self):
        return result(SPLIT.get(self.old.caller))

    def set_ve(self, name, **fields):
        self.old.set(VES, name, VirtualEnvironment(name, (VmSpec(f"{name}.db", name, "debian", **fields),)))

    def set_volume(self, name, host, state=VolumeState.OPEN, aside=()):
        self.old.set(VOLUMES, f"{name}/", Lineage(name, "seed", 1, Volume("v", state, hosts=(host,)), aside))

    @contextmanager
    def blobs(self, registry, host):
        store = FileStore(self.folder / f"{PLACES[host].address}:1")
        with closing(Blobs([store], records=RegistryStore("records", lambda: registry))) as blobs:
            yield blobs

    def add_image(self, name, host, **about):
        data = self.images[name] = Random(name).randbytes(CHUNK_BYTES)
        with self.blobs(self.old, host) as blobs, blobs.protecting():
            blob = blobs.create(CHUNK_BYTES, chunk_bytes=CHUNK_BYTES, chunks=[(0, data)])
            Catalogue(blobs).add(name, blob, about=about)

    def images_on(self, registry, host):
        """The names of all images, after reading each from this host's store alone."""
        with self.blobs(registry, host) as blobs:
            found = {it.name: blobs.open(it.blob).read(0, CHUNK_BYTES) for it in Catalogue(blobs).all()}
        assert found.items() <= self.images.items()
        return {*found}

    def rounds(self, number=1):
        for _ in range(number):
            for name, host in self.hosts.items():
                self.acting = name
                host.step()
                self.check_one_owner()

    def run(self, until=None):
        for _ in range(200):
            if self.split.phase is until or (self.split.phase.ended and not [*self.folder.glob("*/split")]):
                return
            self.rounds()
        raise AssertionError((self.split.phase, self.old[REPORTS]))

    def check_one_owner(self):
        if self.new:
            assert self.split.phase in (Phase.COMMITTED, Phase.DONE)
            assert "shop" in self.hosts["h1"].participant.locked or "shop" not in self.old[VES]
            for host in map(self.hosts.get, START.moving):
                if not host.participant.held:
                    assert known(host.config).id == self.new.known.id
                    assert [it.holder for it in result(HOSTS.records(self.new.caller))] == ["h2", "h3"]

    def check_split(self):
        for registry, ve, hosts in ((self.new, "shop", START.moving), (self.old, "blog", START.staying)):
            assert [*registry[VES], *registry[VMS], *registry[VOLUMES]] == [ve, f"{ve}.db", f"{ve}.db/"]
            assert [entrance.ve for entrance in registry[PUBLISHED][""].entrances] == [ve]
            assert bool(registry[DISKS]) == bool(registry[ADDRESSES]) == (ve == "shop")
            assert image_records(registry.caller.snapshot(), "hosts").keys() == hosts.keys()
            assert not image_records(registry.caller.snapshot(), "intents")
        assert self.images_on(self.old, "h1") == {"debian", "shop.iso", "blog.db"}
        for host in START.moving:
            assert self.images_on(self.new, host) == self.images.keys() - {"shop.iso", "blog.db"}
        h1, h2, h3 = (host.files for host in self.hosts.values())
        assert h2.keyring() == h3.keyring() != h1.keyring()
        assert (
            h3.authorities().signer_of(h2.certificate()) == h2.authorities().signer_of(h3.certificate()) != ""
        )
        assert h2.signers()
        assert not any(
            files.signers(self.old.ca) or self.old.ca.signer_of(files.certificate()) for files in (h2, h3)
        )
        assert not h3.authorities().signer_of(h1.certificate())
        assert seeds_of(self.hosts["h1"].config) == ()
        assert f"{loopback(3)}:7411" in seeds_of(self.hosts["h2"].config)

    def check_rolled_back(self):
        assert (self.split.phase, self.new, self.old[IDENTITY][""].gone) == (Phase.ABORTED, None, ())
        assert [*self.old[VES]] == ["blog", "shop"]
        assert not image_records(self.old.caller.snapshot(), "intents")
        for host in self.hosts.values():
            assert not host.participant.held
            assert not host.participant.locked
            assert self.old.ca.signer_of(host.files.certificate())

    def close(self):
        for host in self.hosts.values():
            host.participant.close()


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    with closing(Cluster(tmp_path, monkeypatch)) as cluster:
        yield cluster


def test_every_divided_table_has_a_function():
    assert DIVIDERS.keys() == {table for table in TABLES if table.on_split is OnSplit.DIVIDE}


@pytest.mark.parametrize(("phase", "lost", "other"), [(Phase.COPY, "h3", "h2"), (Phase.LOCK, "h2", "h3")])
def test_a_removal_deletes_a_report_that_another_host_needs_and_the_split_aborts(cluster, phase, lost, other):
    for host in islice(cycle(cluster.hosts.values()), 600):
        if cluster.split.phase is not phase:
            host.step()
    result(Roster(cluster.old.caller, TABLES).remove(lost, "h1", 0.0))
    for name in [other] * 10 + ["h1"] * 10:
        cluster.hosts[name].step()
    assert cluster.old[REPORTS][other].waiting == f"{lost} left meanwhile"
    assert cluster.split.phase is Phase.ABORTED


def test_a_split_resumes_after_a_crash_at_every_write(cluster):
    crashes = set()

    def crash_once(what):
        if (step := (cluster.acting, cluster.split.phase, what)) not in crashes:
            crashes.add(step)
            raise Crash

    cluster.effect = crash_once
    cluster.run()
    cluster.check_split()
    assert {phase for _, phase, _ in crashes} == {*Phase} - {Phase.ABORTED}


@pytest.mark.slow
@pytest.mark.parametrize("crashes", [False, True])
def test_an_abort_at_every_write_rolls_back_until_the_commit(tmp_path, monkeypatch, crashes):
    def abort(cluster, writes_left, _what):
        if next(writes_left) == 0:
            cluster.old.set(SPLIT, "", cluster.split.aborted("by the test"))
            if crashes:
                raise Crash

    for writes in count():
        with closing(Cluster(tmp_path / str(writes), monkeypatch)) as cluster:
            cluster.effect = partial(abort, cluster, count(writes, -1))
            cluster.run()
            if cluster.split.phase is Phase.DONE:
                break
            cluster.check_rolled_back()
    cluster.check_split()
    assert writes > 40


@pytest.fixture
def with_etcd(tmp_path, monkeypatch):
    """nantes has a third host, h4."""
    monkeypatch.setitem(PLACES, "h4", Place(loopback(4), 7411, "nantes"))
    monkeypatch.setitem(START.moving, "h4", PLACES["h4"])
    monkeypatch.setattr(systemd, "systemd_runs", lambda: False)
    monkeypatch.setattr(host_detection, "check_root", lambda _: None)
    monkeypatch.setattr("lucos.control.config.load_config", lambda config: config)
    with closing(Cluster(tmp_path, monkeypatch, EtcdHost)) as cluster:
        for host in START.moving:
            cluster.old.set(HOSTS, host, b'{"shop.db":"running"}')
        yield cluster
        for host in cluster.hosts.values():
            member.service(host.config).stop()


def recover(host):
    admin.recover_registry(host.config, lambda: None)


def step_until_released(*hosts, beside=()):
    for _ in Attempts(0.1, 120.0):
        if not any(host.participant.held for host in hosts):
            return
        for host in (*hosts, *beside):
            host.step()
    raise AssertionError("a host is still held")


@pytest.mark.slow
@pytest.mark.parametrize("lost", ["at the commit", "with a new registry", "after a write"])
def test_the_deputy_replaces_a_lost_founder(with_etcd, lost):
    _, founder, deputy, third = with_etcd.hosts.values()
    with_etcd.run(until=Phase.VERIFY)
    with pytest.raises(Refused, match="no commit"):
        recover(deputy)
    with_etcd.run(until=Phase.COMMITTED)
    if lost != "at the commit":
        founder.step()
        third.step()
        assert founder.participant.held
        assert known(third.config).id == "old"
        with pytest.raises(Refused, match="nothing to recover"):
            recover(deputy)
    if lost == "after a write":
        step_until_released(founder, deputy)
        with closing(Blocking(member.records(founder.config))) as registry:
            result(VMS.put(registry, "shop.new", Claim()))
    founder.cut_power()
    with pytest.raises(Refused, match="no copy"):
        recover(third)

    recover(deputy)
    step_until_released(third, beside=[deputy])
    records = deputy.records()
    assert [*values_in(records, VES)] == ["shop"]
    assert ("shop.new" in values_in(records, VMS)) == (lost == "after a write")
    assert [records[HOSTS.key(host)].holder for host in START.moving] == ["", "h3", "h4"]
    assert known(third.config).id == known(deputy.config).id
    assert deputy.files.signers()
    assert not member.authority_key(third.config).exists()

    if founder.participant.held:  # it returns after all
        step_until_released(founder)
        assert known(founder.config).id == known(deputy.config).id
        assert not founder.is_member()


@pytest.mark.slow
@pytest.mark.parametrize("restarted", [False, True])
def test_the_founder_continues_without_its_deputy(with_etcd, monkeypatch, restarted):
    _, founder, deputy, third = with_etcd.hosts.values()
    with_etcd.run(until=Phase.COMMITTED)
    monkeypatch.setattr(switch, "DEPUTY_S", 0.0)
    if restarted:  # the deputy may have replaced it meanwhile
        founder.cut_power()
        for _ in range(2):
            with pytest.raises(Busy, match="h3 has not copied"):
                founder.participant.step()
        recover(founder)
    step_until_released(founder, third)
    step_until_released(deputy)
    assert known(deputy.config).id == known(third.config).id == START.id


def test_a_copy_that_takes_days_keeps_its_chunks_and_catches_up_before_the_lock(cluster, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(participant, "PASS_S", -1.0)
        patch.setattr(garbage_collection, "LOST_S", -1.0)
        cluster.rounds(6)
        assert cluster.split.phase is Phase.COPY
        with cluster.blobs(cluster.old, "h1") as blobs:
            assert garbage_collection.collect(blobs).waiting_for
    cluster.run()
    cluster.check_split()


def test_a_pass_from_before_the_lock_is_not_the_last(cluster, monkeypatch):
    cluster.run(until=Phase.VOTERS)
    cluster.hosts["h2"].step()
    cluster.hosts["h1"].step()
    report = cluster.old[REPORTS]["h2"]
    with monkeypatch.context() as patch:
        patch.setattr(participant, "PASS_S", -1.0)
        patch.setattr(chunks, "STEP_S", 0.0)
        cluster.hosts["h2"].step()
    cluster.old.set(REPORTS, "h2", report)  # as the leader has read it
    cluster.hosts["h1"].step()
    assert cluster.split.phase is Phase.LOCK
    cluster.add_image("shop.db+memory-2", "h1", of="memory")
    cluster.run()
    cluster.check_split()


def test_the_removal_of_the_leader_rolls_the_split_back(cluster):
    cluster.run(until=Phase.COPY)
    result(NAMES.delete(cluster.old.caller, "h1"))
    cluster.hosts["h3"].step()
    assert cluster.split.why == "h1 left meanwhile"


def test_a_checkpoint_from_after_the_first_copy_moves_too(cluster):
    cluster.run(until=Phase.LOCK)
    cluster.add_image("shop.db+memory-2", "h1", of="memory")
    cluster.run()
    cluster.check_split()


def test_a_cut_off_site_waits_for_the_outcome_and_a_second_try_succeeds(cluster, monkeypatch):
    cluster.run(until=Phase.HOLD)
    cluster.cut = {"h2", "h3"}
    with monkeypatch.context() as patch:
        patch.setattr(participant, "LOCKED_SHARE", 0.0)
        cluster.rounds(3)
    assert "h3: the agent is stopping" in cluster.split.why
    assert cluster.hosts["h3"].participant.held
    cluster.cut = set()
    cluster.run()
    cluster.check_rolled_back()
    cluster.old.set(SPLIT, "", replace(START, id="2"))
    cluster.run(until=Phase.COMMITTED)
    (cluster.folder / "h3/split/committed").unlink(missing_ok=True)
    cluster.cut = {"h2", "h3"}  # only the founder knows of the commit
    cluster.run()
    cluster.check_split()


def test_an_unreadable_image_stops_the_split_before_the_lock(cluster):
    with closing(FileStore(cluster.folder / f"{loopback(2)}:1")) as store:
        store.delete([entry.key for entry in store.list("chunks/")])
    cluster.rounds(6)
    assert cluster.split.phase is Phase.COPY
    assert "the image blog.db@1 cannot be read" in cluster.old[REPORTS]["h1"].waiting


def test_a_vm_that_crosses_just_before_the_lock_rolls_the_split_back(cluster):
    cluster.run(until=Phase.LOCK)
    cluster.old.set(VMS, "blog.db", Claim(("h2",), 1))
    cluster.set_volume("blog.db", "h2")
    cluster.run()
    cluster.check_rolled_back()
    assert cluster.split.why == "blog has changed sides"


def test_the_plan_names_obstacles_and_what_must_move_first(cluster):
    def plan(*placements):
        return Plan(TABLES, cluster.old.caller.snapshot(), START, placements, {"h3": 4096})

    assert (plan().names, [*plan().obstacles(), *plan().delays()]) == (
        {"shop", "orders+disk", "192.0.2.9"},
        [],
    )
    (both_sides,) = plan(("blog.web", "h2")).obstacles()
    assert both_sides.text == "blog is on both sides: blog.web is on h2, and blog.db on h1"
    assert both_sides.fix == "luc migrate blog.web h1"
    (both_sides,) = plan(("shop.a", "h1"), ("shop.b", "h1"), ("shop.c", "h3"), ("shop.d", "h2")).obstacles()
    assert both_sides.fix == "luc migrate shop.a h2 && luc migrate shop.b h3"
    result(ADDRESSES.lease("h1", 10.0, "192.0.2.9").acquire(cluster.old.caller))
    assert "its own side lacks that subnet" in next(plan().obstacles()).text
    cluster.old.set(HOST_NETWORKS, "h3", HostNetworks(routes=("192.0.2.0/24",)))
    assert not [*plan().obstacles(), *plan().delays()]
    cluster.set_ve("shop", other_site=True)
    cluster.set_ve("blog", durability="replicated")
    result(put(cluster.old.caller, "of-a-later-release", b""))
    fixes = ("luc cluster upgrade", 'durability = "host"', 'replica = "near"')
    assert all(fix in found.fix for fix, found in zip(fixes, plan().obstacles(), strict=True))
    trashed = Volume("t", VolumeState.ASIDE, hosts=("h1",), why=Why.RM)
    cluster.set_volume("cold.db", "h2", VolumeState.CLOSED, (trashed,))
    cluster.old.set(IMAGE_RECORDS, "journals/cold.db/r1-a/", b"h1 127.0.0.1:1")
    assert [*plan().uploads()] == [("h2", "cold.db", "v"), ("h1", "cold.db", "t")]
    cluster.old.set(IMAGE_RECORDS, "verdicts/r1-a/", b"behind")
    assert not plan().crossing_replicas()


def test_no_write_is_confirmed_that_the_lock_or_the_bar_has_overtaken(cluster, tmp_path):
    write, done = RegistryPut(1, VMS.key("shop.db"), b"", 0), RegistryReply(1, True)
    splitter = Splitter(cluster.hosts["h1"])
    assert not splitter.refusal(write, "host")
    splitter.participant.locked = {"shop", "192.0.2.9"}
    assert splitter.refusal(ADDRESSES.lease("h1", 10.0, "192.0.2.9").request(2), "ports")
    assert splitter.checked("host", done).error == splitter.refusal(write, "host").error != ""
    assert not splitter.refusal(replace(write, key=VMS.key("shopping.db")), "host")

    bar = tmp_path / "bar"
    overtaken = SimpleNamespace(answer=lambda *_: bar.write_text("new") and done)
    assert BarredConnection(overtaken, ["old"], bar).answer(write, 0.0).error
    assert BarredConnection(overtaken, ["new"], bar).answer(write, 0.0).ok


def test_a_seal_on_the_other_side_delays_the_split(cluster):
    lineage = cluster.old[VOLUMES]["blog.db/"].with_current(seals=(Seal("1" * 16, ("h2",)),))
    cluster.old.set(VOLUMES, "blog.db/", lineage)
    delays = Plan(TABLES, cluster.old.caller.snapshot(), START).delays()
    assert [*delays] == ["h2 still has a checkpoint of the disk of blog.db"]
