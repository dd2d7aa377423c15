"""A stale replica is promoted after the image store has lost a part of a newer version."""

from __future__ import annotations

import errno
from contextlib import closing
from unittest.mock import patch

import pytest
from test_asynchronous_replicas import Vm
from test_asynchronous_replicas import vm as vm

from lucos.actors.disks import BEHIND, ImageTask, Verb
from lucos.common.errors import LucError, OperationFailed, Refused, Unreachable
from lucos.disks.guest.attachment import Attach
from lucos.disks.mirrors.base import Base
from lucos.disks.mirrors.base_fetch import BaseFetch
from lucos.disks.mirrors.secondary import Secondary
from lucos.disks.replicas.secondaries import Secondaries
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.chunks import ChunkRef, digest
from lucos.images.blobs.fetched import Fetched
from lucos.images.blobs.headers import HEADER_BYTES, version_key
from lucos.images.blobs.maintenance.garbage_collection import collect
from lucos.images.drive import Drive
from lucos.images.stores import StoreAway
from support.images.disk_hosts import CHUNK, ROOT


def fill(vm: Vm, chunk: int, letter: bytes) -> str:
    """Returns the key that the chunk gets in the store."""
    vm.host.served(vm.name).write(chunk * CHUNK, memoryview(letter * CHUNK))
    return ChunkRef(digest(letter * CHUNK), 0).key


def store(vm: Vm):
    return vm.blobs.providers.all[0].store


def stored(vm: Vm, image: str = ROOT) -> bytes:
    version = Catalogue(vm.blobs).resolve(image).version
    return vm.blobs.snapshot(version).read(0, version.size_bytes)


def overtake(vm: Vm) -> str:
    fill(vm, 0, b"x")
    key = fill(vm, 2, b"y")
    vm.checkpoint()
    return key


def promote(vm: Vm) -> tuple[str, ...]:
    return vm.second.tasks.change(ImageTask(Verb.PROMOTE, ROOT, BEHIND, "heir"))[1][1:]


@pytest.mark.parametrize("event", ["", "seal", "resize", "update"])
@pytest.mark.parametrize("lost", ["chunk", "tree"])
def test_the_replica_replaces_a_damaged_version(vm: Vm, lost: str, event: str) -> None:
    seals = {"one": vm.seal("one")} if event == "seal" else {}
    vm.update()
    key, objects = overtake(vm), store(vm).objects
    latest = Catalogue(vm.blobs).resolve(ROOT).version
    if event == "resize":
        vm.host.disks.resize(vm.name, 5 * CHUNK)
    elif event == "update":
        vm.begin_update()
    newest = stored(vm)
    vm.burn(vm.host)
    key = key if lost == "chunk" else version_key(latest.blob, latest.number)
    intact = objects.pop(key)
    if lost == "tree":
        objects[key] = intact[:HEADER_BYTES].ljust(len(intact), b"\0")
        vm.blobs.versions._node.cache_clear()
    notes = promote(vm)
    if (lost, event) == ("chunk", "update"):  # the update has brought that chunk
        assert (notes, vm.promoted()) == ((), newest)
        return
    assert notes[0].endswith(f"the newest whole state is the replica on {vm.second.name}")
    assert promote(vm) == notes
    expected = vm.copied.ljust(len(newest), b"\0")
    assert (vm.promoted(), vm.promoted_seals()) == (expected, seals)

    vm.second.disks.shut("heir")
    vm.second.disks.attach(Attach("next", "base", ROOT, again=True, former="heir"))
    vm.second.durability.save("next", ROOT, "base")
    objects[key] = intact
    collect(vm.blobs)
    assert (stored(vm), stored(vm, notes[0].split()[0])) == (expected, newest)


def test_a_whole_version_after_the_replica_is_preferred(vm: Vm) -> None:
    vm.update()
    fill(vm, 1, b"m")
    between = vm.host.disks.mirror(vm.name).commit()
    data = stored(vm)
    store(vm).delete([overtake(vm)])
    vm.burn(vm.host)
    assert promote(vm)[0].endswith(f"state is {ROOT}@{between.number}")
    assert vm.promoted() == data


def test_the_replica_completes_a_damaged_version(vm: Vm) -> None:
    key = fill(vm, 1, b"m")
    vm.update()
    overtake(vm)
    data = stored(vm)
    store(vm).delete([key])
    vm.burn(vm.host)
    assert (promote(vm), vm.promoted()) == ((), data)


@pytest.mark.parametrize("is_fetched", [False, True])
def test_the_replica_needs_its_base(vm: Vm, is_fetched: bool) -> None:
    key = fill(vm, 1, b"m")
    vm.checkpoint()
    fill(vm, 0, b"n")
    vm.update()
    (replica,) = vm.second.disks.replication.secondaries.folders()
    base = Base(replica.path, vm.blobs)
    with closing(Fetched(vm.second.folder / "fetched")) as fetched:
        fetch = BaseFetch(fetched, base.state.id, replica.path, base.snapshot())
        while is_fetched and fetch.done_pct(fetch.base.version.root) < 100:
            fetch.step(lambda: False, may_write=True)
        store(vm).delete([key, overtake(vm)])
        vm.burn(vm.host)
        vm.blobs.fetched = fetched
        if is_fetched:
            assert vm.promoted() == vm.copied
        else:
            with pytest.raises(Refused):
                promote(vm)


def test_an_outage_is_no_damage(vm: Vm) -> None:
    def away(*_: object) -> None:
        raise StoreAway("h4 does not answer")

    vm.update()
    overtake(vm)
    vm.burn(vm.host)
    vm.patch.setattr(store(vm), "read_into", away)
    with pytest.raises(Unreachable, match="h4 does not answer"):
        promote(vm)
    assert vm.second.disks.generations.writer(ROOT) == vm.name


def test_a_loss_during_the_promotion_leaves_no_mixture(vm: Vm) -> None:
    data = vm.seal("one")
    for chunk in range(3):
        fill(vm, chunk, b"m")
    vm.update()
    key, reset = overtake(vm), Secondary.reset
    vm.burn(vm.host)
    vm.patch.setattr(Secondary, "reset", lambda *args: store(vm).delete([key]) or reset(*args))
    with pytest.raises(OperationFailed, match="no provider has it"):
        promote(vm)
    assert vm.second.tasks.change(ImageTask(Verb.PROBE, ROOT, BEHIND, "heir", "one"))[1]
    assert (vm.promoted(), vm.promoted_seals()) == (vm.copied, {"one": data})


@pytest.mark.parametrize(
    ("step", "error"),
    [("probe", ConnectionResetError()), ("promote", OSError(errno.ENOSPC, "No space left on device"))],
)
def test_an_interrupted_fallback_stays_open(vm: Vm, step: str, error: OSError) -> None:
    """After `Refused`, a start would give the replica up."""
    vm.update()
    store(vm).delete([overtake(vm)])
    vm.burn(vm.host)
    target = (Secondaries, "fallback") if step == "probe" else (Secondary, "promote")
    for _ in range(2):
        with patch.object(*target, side_effect=error), pytest.raises(Unreachable):
            promote(vm)
    assert vm.promoted() == vm.copied


@pytest.mark.parametrize(
    ("step", "fault", "error"),
    [
        ("measure_drive", {"return_value": Drive(0, True)}, OperationFailed),
        ("Secondary._take", {"side_effect": StoreAway("h4 is off")}, Unreachable),
    ],
)
def test_a_full_drive_or_an_outage_leaves_a_stale_replica_its_checkpoints(vm: Vm, step, fault, error) -> None:
    seals = {"one": vm.seal("one")}
    vm.update()
    overtake(vm)
    data = stored(vm)
    vm.burn(vm.host)
    with patch(f"lucos.disks.mirrors.secondary.{step}", **fault), pytest.raises(error, match=r"reserved|off"):
        promote(vm)
    assert (vm.promoted(), vm.promoted_seals()) == (data, seals)


@pytest.mark.parametrize("has_seal", [False, True])
def test_a_promotion_that_fails_at_its_end_can_be_repeated(vm: Vm, has_seal: bool) -> None:
    seals = {"one": vm.seal("one")} if has_seal else {}
    key = fill(vm, 1, b"m")
    vm.update()
    overtake(vm)
    data = stored(vm)
    store(vm).delete([] if has_seal else [key])
    vm.burn(vm.host)
    with patch("lucos.disks.mirrors.secondary.rename_durably", side_effect=OSError), pytest.raises(LucError):
        promote(vm)
    for seal in seals:
        assert vm.second.tasks.change(ImageTask(Verb.PROBE, ROOT, BEHIND, "heir", seal))[1]
    assert (vm.promoted(), vm.promoted_seals()) == (data, seals)
    assert not vm.second.disks.opened("heir").local.layers.chain.temporary
