"""Real disk services on small drives: no host deletes the only copy, and the store leaves space to guests."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace
from test_storage_hosts import CHUNK, Host

from lucos.actors import address
from lucos.api import requests
from lucos.cluster.disk_service import DiskService
from lucos.common.errors import OperationFailed, Refused
from lucos.control.config import AgentConfig, Identity, Images
from lucos.disks.mirrors import Mirror
from lucos.disks.mirrors.mirror import MirrorSettings
from lucos.disks.mirrors.secondary import Secondary
from lucos.disks.replicas.protocol import CHANGE, After, Kind
from lucos.disks.replicas.secondaries import Session
from lucos.disks.service import control
from lucos.disks.store import upkeep
from lucos.images.blobs import Blobs, providers
from lucos.images.blobs import blobs as blobs_module
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.chunks import ChunkRef, digest
from lucos.images.blobs.integrity import intact
from lucos.images.blobs.maintenance import evacuation
from lucos.images.blobs.maintenance.repair import repair
from lucos.images.blobs.maintenance.verify import verify
from lucos.images.drive import reserve_bytes, unreserved_bytes
from lucos.images.formats.reader import DiskFile
from lucos.images.stores.base import StoreFailed, StoreFull, keys_in
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.monitoring.alerts.alerter import Alerter
from lucos.monitoring.doctor.probes import RedundancyProbe
from lucos.resources.host.symptoms import Probed
from lucos.resources.messages import HOST
from lucos.simulator import SimulatedCluster
from lucos.simulator.agent import SimulatedAgent
from lucos.storage import protocol
from lucos.storage.image_operations import ImageOperations
from lucos.storage.library import Library
from lucos.storage.programs.backup import perform
from lucos.storage.repository.repository import quiet
from support.ports import free_port
from support.storage.mounts import tmpfs

MIB = 1 << 20
DRIVE_BYTES = 40 * MIB
DATA = os.urandom(2 * MIB)
FIRST_CHUNK = ChunkRef(digest(DATA[:CHUNK]), 0).key
Start = Callable[[int], Host]


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    """Starts a host on a drive of its own. No repair runs in the background."""
    monkeypatch.setattr(upkeep, "POLL_S", 3600.0)
    port = free_port()
    with ExitStack() as stack:

        def start(number: int) -> Host:
            host = Host(tmp_path, number, port)
            stack.enter_context(tmpfs(host.folder, DRIVE_BYTES))
            host.start()
            stack.callback(host.stop)
            return host

        yield start


def upload(blobs: Blobs, data: bytes, size_bytes: int = 0) -> str:
    chunks = [(at // CHUNK, data[at : at + CHUNK]) for at in range(0, len(data), CHUNK)]
    return blobs.create(size_bytes or len(data), chunk_bytes=CHUNK, chunks=chunks)


def add_image(host: Host, name: str = "debian", data: bytes = DATA) -> None:
    with closing(host.settings.open_blobs()) as blobs, blobs.protecting():
        Catalogue(blobs).add(name, upload(blobs, data, DRIVE_BYTES))


def has_image(host: Host, name: str = "debian", data: bytes = DATA) -> bool:
    with closing(host.settings.open_blobs()) as blobs:
        return blobs.open(Catalogue(blobs).get(name).blob).read(0, len(data)) == data


def fill(host: Host, unreserved: int) -> Path:
    (path := host.folder / "filler").write_bytes(bytes(unreserved_bytes(host.folder) - unreserved))
    return path


def flip_a_bit(host: Host) -> None:
    (pack,) = (each for each in host.folder.glob("images/packs/*.pack") if DATA[:64] in each.read_bytes())
    with pack.open("r+b") as file:
        file.seek(file.read().index(DATA[:64]))
        file.write(bytes([DATA[0] ^ 1]))


def may_delete(host: Host) -> bool:
    return (host.folder / "images" / upkeep.GIVEN).exists()


def leave(host: Host) -> None:
    host.ask(protocol.HandOver(alone=False))
    assert may_delete(host)
    host.stop()


def stop_a_vm(host: Host, guest: Callable[[Mirror], object]) -> None:
    """Leave the disk a1 as `guest` has used it."""
    host.disks.attach(protocol.Attach("a1", "debian", "shop.web"))
    host.ask(protocol.Shut("a1"))
    with (
        closing(host.settings.open_blobs()) as blobs,
        closing(Mirror.open(host.settings.folder / "a1", blobs)) as disk,
    ):
        guest(disk)


def store_the_disk(host: Host) -> None:
    control.ask(host.settings.folder, protocol.Store("a1", "shop.web"))
    host.ask(protocol.Drop("a1"))


def test_a_host_stays_until_the_other_has_space_for_its_data(start: Start) -> None:
    add_image(h1 := start(1))
    filler = fill(h2 := start(2), 9 * MIB)  # 8 MiB are for the index
    with closing(h1.settings.open_blobs()) as blobs:
        done = repair(blobs)
        had, got = (len(keys_in(each.store, "chunks/")) for each in blobs.providers.all)
    assert 0 < got < had
    assert (done.chunks, done.degraded, done.lost) == (got, had - got, ())
    with pytest.raises(Refused, match=r"h1 cannot hand over its images: .* is full") as refusal:
        leave(h1)
    assert "add a host" in refusal.value.hint
    assert not may_delete(h1)
    add_image(h2, "alpine", DATA[::-1])  # only h1 can take it
    filler.unlink()
    leave(h1)
    assert has_image(h2)
    assert has_image(h2, "alpine", DATA[::-1])


def test_a_leave_waits_for_the_second_of_two_hosts(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    """Other writes accept one copy while one of two stores is unreachable."""
    h1, h2 = start(1), start(2)
    add_image(h1)
    h3, take_records = start(3), evacuation.hand_records_over

    def return_after_a_failure() -> Iterator[int]:
        h3.start()
        yield 0

    monkeypatch.setattr(evacuation, "hand_records_over", lambda *args: (take_records(*args), h3.stop()))
    monkeypatch.setattr(evacuation, "outage_attempts", return_after_a_failure)
    monkeypatch.setattr(providers, "AVOIDED_S", 0.0)
    leave(h2)
    h1.stop()
    assert has_image(h3)


def test_a_leave_that_would_keep_one_copy_on_two_hosts_is_refused(start: Start) -> None:
    h1, h2 = start(1), start(2)
    add_image(h1)
    filler = fill(h3 := start(3), 9 * MIB)
    with pytest.raises(Refused, match="is full"):
        leave(h2)
    filler.unlink()
    h3.stop()
    with pytest.raises(Refused, match="the image store of h3 does not answer") as refusal:
        leave(h2)
    assert "luc host rm" in refusal.value.hint
    assert not may_delete(h2)


def test_a_rotten_copy_on_the_other_host_does_not_count(start: Start) -> None:
    h1, h2 = start(1), start(2)
    add_image(h1)
    flip_a_bit(h2)
    leave(h1)
    assert has_image(h2)


def test_a_damaged_only_copy_is_not_deleted(start: Start) -> None:
    add_image(h1 := start(1))
    flip_a_bit(h1)
    start(2)
    with pytest.raises(Refused, match=r"the only copy of .* is unreadable"):
        leave(h1)


def test_a_writer_that_has_not_heard_of_the_leave_loses_nothing(start: Start) -> None:
    h1 = start(1)
    with closing(h1.settings.open_blobs()) as blobs, blobs.protecting():
        blob, h2 = upload(blobs, DATA), start(2)
        h1.ask(protocol.HandOver(alone=False))
        Catalogue(blobs).add("debian", blob)
        with pytest.raises(StoreFailed, match="its host leaves"):
            upload(blobs, DATA[::-1])
        assert has_image(h2)
        h1.ask(protocol.Stay())
        assert not may_delete(h1)
        upload(blobs, DATA[::-1])


def test_copies_on_a_host_that_went_meanwhile_do_not_count(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    add_image(h1 := start(1))
    h2 = start(2)
    with monkeypatch.context() as patch:
        patch.setattr(upkeep, "HAND_OVER_S", 0.0)
        with pytest.raises(Refused, match=r"has copied \d+%"):
            leave(h1)
    h2.ask(protocol.ForgetHost("h2"))
    with pytest.raises(Refused, match="h2 joined, left or failed meanwhile"):
        leave(h1)


def test_an_agent_takes_the_hand_over_back_if_the_registry_needs_its_host(start: Start) -> None:
    add_image(h1 := start(1))
    h2, cluster = start(2), SimulatedCluster.small(1, 2)
    cluster.settle()
    agent = SimulatedAgent(cluster, cluster.names[0])
    agent.config = replace(
        agent.config,
        agent=replace(agent.config.agent, state_dir=str(h1.folder)),
        images=replace(agent.config.images, stores=h1.settings.stores),
    )
    agent.services.add(DiskService(agent.config))
    agent.registry_supervisor.leave = AsyncMock(side_effect=[Refused("no quorum"), None])

    async def depart_twice() -> None:
        with pytest.raises(Refused, match="no quorum"):
            await agent.call(requests.Depart())
        assert not may_delete(h1)
        flip_a_bit(h2)
        await agent.call(requests.Depart())

    agent.run(depart_twice())
    assert may_delete(h1)
    assert has_image(h2)


def test_a_disk_goes_only_when_the_store_has_its_unmodified_chunks_too(start: Start) -> None:
    add_image(h1 := start(1))
    stop_a_vm(h1, lambda disk: disk.read_surely(0, len(DATA)))
    flip_a_bit(h1)
    store_the_disk(h1)
    assert has_image(h1, "shop.web")


def test_a_disk_that_does_not_fit_takes_no_space_and_keeps_its_data(start: Start) -> None:
    add_image(h1 := start(1))
    written = os.urandom(4 * MIB)
    stop_a_vm(h1, lambda disk: disk.write(0, memoryview(written)))
    filler = fill(h1, 3 * MIB)
    with pytest.raises(OperationFailed, match=r"too full: the disk needs about 4(\.0)? MiB"):
        store_the_disk(h1)
    assert unreserved_bytes(h1.folder) > 2.5 * MIB
    filler.unlink()
    store_the_disk(h1)
    assert has_image(h1, "shop.web", written)


def test_zeros_and_known_chunks_fit_into_a_full_store(start: Start) -> None:
    add_image(h1 := start(1))
    stop_a_vm(h1, lambda disk: disk.write(0, memoryview(bytes(MIB) + DATA)))
    fill(h1, 0)
    store_the_disk(h1)
    assert has_image(h1, "shop.web", bytes(MIB) + DATA)


def test_an_import_leaves_the_reserve_on_every_host_and_vms_still_start(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(blobs_module, "BATCHES", 1)  # each parallel batch may take one chunk of the reserve
    hosts = start(1), start(2)
    add_image(hosts[0])
    for host in hosts:
        fill(host, MIB)
    with pytest.raises(StoreFull, match="reserved for guests"):
        add_image(hosts[0], "alpine", DATA[::-1])
    for host in hosts:
        assert shutil.disk_usage(host.folder).free >= reserve_bytes(DRIVE_BYTES)
    hosts[0].disks.attach(protocol.Attach("a1", "debian", "shop.web", size_bytes=1 << 30))


def test_a_refused_import_gives_its_space_back(
    start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(blobs_module, "BATCH_BYTES", MIB)
    monkeypatch.setattr(blobs_module, "BATCHES", 1)
    add_image(h1 := start(1))
    (file := tmp_path / "large.raw").write_bytes(os.urandom(8 * MIB))
    with closing(ImageOperations(Library(h1.folder, h1.settings.open_blobs()), "root")) as images:
        images.answer(requests.CollectImages())  # the first one takes some space for later ones
        fill(h1, 4 * MIB)
        with pytest.raises(StoreFull):
            images.import_disks(requests.ImportImage("large", (8 * MIB,)), [DiskFile(file, "raw", 8 * MIB)])
    assert unreserved_bytes(h1.folder) > 3 * MIB


def test_the_reserve_is_for_the_guest_and_not_for_prefetches_or_commits(start: Start) -> None:
    add_image(h1 := start(1))
    fill(h1, 0)
    with closing(h1.settings.open_blobs()) as blobs:
        image, eager = blobs.open(Catalogue(blobs).get("debian").blob), MirrorSettings(1 << 40, learn=False)
        with closing(Mirror.create(h1.folder / "disk", blobs, image, eager)) as disk:
            wait_until(lambda: not disk._fetcher._plans, PATIENCE_S, "the end of the prefetch")
            assert not [*disk.local.masks.kept_clean()]
            disk.write(0, memoryview(b"old"))
            with pytest.raises(OperationFailed, match="reserved for guests"):
                disk.commit(marked=lambda: disk.write(0, memoryview(b"new")))
            assert disk.read_surely(0, MIB) == b"new" + DATA[3:MIB]


def test_the_first_copy_of_a_replica_stops_before_the_drive_is_full(start: Start) -> None:
    add_image(h1 := start(1))
    fill(h1, -3 * MIB)
    write = memoryview(CHANGE.pack(Kind.DATA, 0, CHUNK) + DATA[:CHUNK])
    with closing(h1.settings.open_blobs()) as blobs:
        image = blobs.open(Catalogue(blobs).get("debian").blob)
        with closing(Secondary.create(h1.folder / "replica", blobs, image, own=False)) as replica:
            with pytest.raises(StoreFailed, match="reserved for guests"):
                Session("new", replica).apply(1, After.FLUSH, write)
            in_sync = Session("in sync", replica)
            in_sync.apply(1, After.IN_SYNC, memoryview(b""))
            in_sync.apply(2, After.FLUSH, write)


def scrub(host: Host) -> None:
    perform(host.settings, protocol.ScrubStore("job", whole=True), quiet)


def test_damaged_garbage_does_not_keep_a_host_from_leaving(start: Start) -> None:
    add_image(h1 := start(1))
    add_image(h1, "alpine", DATA[::-1])
    flip_a_bit(h1)
    with closing(h1.settings.open_blobs()) as blobs:
        Catalogue(blobs).remove("debian")
    h2 = start(2)
    leave(h1)
    assert has_image(h2, "alpine", DATA[::-1])


def test_a_store_that_has_reached_the_reserve_is_still_repaired(start: Start) -> None:
    h1, h2 = start(1), start(2)
    add_image(h1)
    flip_a_bit(h1)
    fill(h1, 0)
    scrub(h1)
    h2.stop()
    assert has_image(h1)


def test_a_repair_that_cannot_write_keeps_the_damaged_copy(start: Start) -> None:
    h1, _ = start(1), start(2)
    add_image(h1)
    flip_a_bit(h1)
    fill(h1, -3 * MIB)
    with closing(h1.settings.open_blobs()) as blobs:
        with pytest.raises(StoreFull):
            repair(blobs, verify(blobs).damages)
        assert blobs.providers.all[0].store.get(FIRST_CHUNK)[1:] == DATA[1:CHUNK]


def test_damage_that_a_full_drive_cannot_record_counts_as_no_copy(start: Start) -> None:
    h1, h2 = start(1), start(2)
    add_image(h1)

    def risk() -> str:
        return control.ask(h2.settings.folder, protocol.StoreHealth(fresh=True)).risk("debian")

    def limit_inodes(inodes: int) -> None:
        subprocess.run(["mount", "-o", f"remount,nr_inodes={inodes}", h1.folder], check=True)

    assert not risk()
    flip_a_bit(h1)
    drive = os.statvfs(h1.folder)
    limit_inodes(drive.f_files - drive.f_ffree)
    with closing(h2.settings.open_blobs()) as blobs:
        assert not intact(store := blobs.providers.all[0].store, [FIRST_CHUNK])
        assert not store.has([FIRST_CHUNK])
        assert "only on h2" in risk()
        limit_inodes(drive.f_files)
        assert "only on h2" in risk()
        repair(blobs)
    assert not risk()


def agent_of(host: Host) -> SimulatedAgent:
    """A simulated agent that has just probed this real disk service."""
    node, cluster = host.settings.node, SimulatedCluster.small(1, 1)
    name, simulation = cluster.names[0], cluster.simulation
    cluster.settle()
    identity = Identity(node, "127.0.0.1", state_dir=str(host.folder))
    report = RedundancyProbe(AgentConfig(agent=identity, images=Images(host.settings.stores))).measure()
    simulation.transmit(name, "test", address(name, HOST), Probed(redundancy=report))
    simulation.run(simulation.now_s + 5)
    return SimulatedAgent(cluster, name)


def test_damage_that_a_scrub_finds_is_an_alert_and_a_metric(start: Start) -> None:
    add_image(h1 := start(1))
    flip_a_bit(h1)
    scrub(h1)
    agent = agent_of(h1)

    async def alerts():
        agent.controllers.start(Alerter(agent))
        return await agent.call(requests.Alerts())

    (alert,) = agent.run(alerts())
    assert alert.kind == "degraded"
    assert "1 damaged chunk" in alert.text
    agent = agent_of(h1)
    assert 'luc_degraded{part="store"} 1' in agent.run(agent.call(requests.Metrics()))


def test_the_losses_of_a_host_include_images_that_only_it_stores(start: Start) -> None:
    add_image(h2 := start(2))
    assert control.ask(h2.settings.folder, protocol.StoreHealth(fresh=True)).only_on == {"h2": "debian"}
    add_image(h1 := start(1), "alpine", DATA[::-1])

    def losses(host: str) -> list[str]:
        control.ask(h1.settings.folder, protocol.StoreHealth(fresh=True))
        agent = agent_of(h1)
        return agent.run(agent.call(requests.Losses(host)))

    assert losses("h2") == ["debian: blocks in the image store that no other reachable host has"]
    h2.stop()
    assert losses("h2") == ["debian: blocks in the image store that no reachable host has"]
    assert losses("h1") == ["alpine: blocks in the image store that no other reachable host has"]
