"""Scrubs of a replicated disk with bad sectors and flipped bits, among three disk services."""

from __future__ import annotations

import fcntl
import os
from contextlib import closing
from pathlib import Path
from random import Random
from threading import Event

import pytest

from lucos.actors.cargo import Begin, Content, Describe, Finish, Read
from lucos.actors.disks import CloneDisk, ImageTask, ScrubStatus, Verb
from lucos.common.errors import LucError, Refused
from lucos.disks.guest.clones import Clones
from lucos.disks.migration.cargo import CargoDisks
from lucos.disks.mirrors.local import damage as marks
from lucos.disks.mirrors.local.chain import read_chain
from lucos.disks.pools.read_errors import recent_repairs
from lucos.disks.replicas.resync import Resync
from lucos.disks.scrub import comparison, scrubber, state
from lucos.disks.scrub import protocol as scrub_protocol
from lucos.disks.scrub.protocol import Fetch, Rewrite, ScrubClient
from lucos.disks.scrub.scrubber import Scrubber, Scrubs
from lucos.images.stores import requests
from lucos.images.stores.wire import Op
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.model.vm.volume import seal_image
from lucos.storage import protocol
from lucos.storage.backups.sealed_disks import SealedContent
from support.images.disk_hosts import CELL, CHUNK, ROOT
from support.images.mirrors import read, read_seal, run
from support.storage.failing_vm import BAD, BLOCK, FailingVm
from support.storage.sealed_vm import ACTIONS
from support.storage.services import filled, services

ROT = b"<flipped bits>"
PERIOD_S = 30 * state.DAY_S


class ScrubbedVm(FailingVm):
    def folder(self, copy: str = "disk") -> Path:
        if copy == "disk":
            return self.host.disks.folder(self.name).path
        return next(
            it.path
            for host in self.hosts
            for it in host.disks.replication.secondaries.folders()
            if it.name == self.replica_id
        )

    @property
    def replica_id(self) -> str:
        return comparison.read_state(self.folder()).replicas[0].id

    def spoil(self, copy: str, data: bytes, offset: int = 0) -> None:
        with (self.folder(copy) / "disk").open("r+b") as file:
            file.seek(offset)
            file.write(data)

    def has(self, copy: str, data: bytes) -> bool:
        return any(data in path.read_bytes() for path in self.folder(copy).glob("disk*"))

    def turn(self) -> ScrubStatus:
        for host in self.hosts:
            Scrubber(host.disks, Scrubs(host.disks).step, host.mover.progress, PERIOD_S).round()
        return self.status()

    def status(self) -> ScrubStatus:
        return state.scrub_status(self.folder(), read_chain(self.folder()))

    def name_seal(self, seal: str) -> None:
        assert self.host.tasks.change(ImageTask(Verb.SEAL, seal_image(seal), ROOT))[0]

    def damage_old_seal(self, data: bytes = ROT) -> bytes:
        """Damage both copies of monday, but not tuesday. Returns the data of that."""
        self.name_seal("monday")
        self.primary.seal("monday")
        self.mirror.write(0, memoryview(b"b" * CELL))
        self.primary.seal("tuesday")
        self.turn()
        for copy in ("disk", "replica"):
            self.spoil(copy, data)
        assert self.scrub().damaged_seals == ("monday",)
        return read_seal(self.mirror, "tuesday")

    def move(self, how: str) -> None:
        """Leaves out the model of the guest's writes, which `put` bypasses."""
        self.patch.setattr(self, "check", lambda: None)
        self.patch.setattr(self, "write", lambda: None)
        model = self.models[ROOT]
        model.now = [{value} for value in read(self.mirror)[::CELL]]
        model.crash, model.loss = model.copy(), model.copy()
        third = next(it for it in self.hosts if it.name not in (self.host.name, self.primary.replica))
        getattr(self, how)(*[third] * (how in ("migrate", "_stop_and_go_on")))

    def scrub(self, *, overwrite_replica: bool = False) -> ScrubStatus:
        Scrubs(self.host.disks).request(self.name, overwrite_replica)
        return self.turn()

    def shut_down(self) -> None:
        self.host.disks.shut(self.name)
        self.hosts[1].disks.replication.secondaries.close()

    def before(self, kind: type, action) -> None:
        """Run `action` before each such request to the replica's host."""
        ask = ScrubClient.ask

        def later(client, request, answer):
            if isinstance(request, kind):
                action()
            return ask(client, request, answer)

        self.patch.setattr(ScrubClient, "ask", later)


@pytest.fixture
def vm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    with closing(ScrubbedVm(Random(1), tmp_path, monkeypatch)) as vm:
        vm.put(b"a")
        vm.flush()
        yield vm


@pytest.mark.parametrize("stopped", [False, True])
def test_bad_sectors_in_both_copies_are_repaired(vm, stopped: bool) -> None:
    before = read(vm.mirror)
    if stopped:
        vm.shut_down()
    vm.spoil("disk", BAD)
    vm.spoil("replica", BAD, BLOCK)
    vm.spoil("disk", BAD, CHUNK)  # only read from the image, so the replica lacks it
    status = vm.scrub()
    assert status == ScrubStatus(status.ended_s, repaired_chunks=2)
    assert (vm.folder() / "disk").read_bytes() == before
    assert vm.has("replica", b"a" * CELL)
    assert [recent_repairs(it.disks_dir) for it in vm.hosts] == [["default"], ["default"], []]


@pytest.mark.parametrize(("copy", "stopped"), [("disk", False), ("replica", True)])
def test_checksums_tell_which_copy_has_rotted_even_after_a_merge(vm, copy: str, stopped: bool) -> None:
    vm.primary.seal("monday")
    vm.turn()
    vm.spoil(copy, ROT)
    vm.primary.seal("tuesday")
    assert not vm.turn().ended_s
    vm.put(b"b")
    vm.mirror.seals.drop("monday")
    vm.primary.poll()
    vm.merge()
    assert len([*vm.folder(copy).glob("checksums*")]) == 1
    if stopped:
        vm.shut_down()
    status = vm.scrub()
    assert status == ScrubStatus(status.ended_s, repaired_chunks=1)
    assert vm.has(copy, b"a" * CELL)
    assert read(vm.host.disks.opened(vm.name), 0, CELL) == b"b" * CELL


def test_a_later_seal_gets_no_checksum_of_rotten_data(vm) -> None:
    vm.primary.seal("monday")
    vm.turn()
    vm.spoil("disk", ROT)
    vm.mirror.write(BLOCK, memoryview(b"b" * BLOCK))
    vm.primary.seal("tuesday")
    assert not vm.scrub().damage
    assert read_seal(vm.mirror, "tuesday").startswith(b"a" * BLOCK + b"b")


def test_no_copy_is_repaired_from_a_rotten_one(vm) -> None:
    vm.primary.seal("monday")
    vm.turn()
    vm.mirror.write(BLOCK, memoryview(b"b" * BLOCK))
    vm.spoil("disk", BAD)
    vm.spoil("replica", ROT)
    assert vm.scrub().damage.startswith("the copy on h1 is damaged and the replica on h2 is damaged")
    assert vm.has("disk", BAD)


def test_a_difference_without_a_checksum_is_reported_until_the_copies_agree(vm) -> None:
    vm.spoil("replica", ROT)
    damage = "the copies on h1 and h2 differ at byte 0 (1 chunk in all)"
    assert vm.scrub().damage == damage
    assert (vm.has("disk", ROT), vm.has("replica", ROT)) == (False, True)
    with vm.patch.context() as patch:
        patch.delitem(requests._PAYLOAD_BYTES, Op.REPLICA_SCRUB)  # as in release 0.4.0
        patch.setattr(scrubber, "FAILURES_MAX", 1)
        assert "its replica on h2 cannot be read" in vm.scrub().progress
        status = vm.turn()
        assert status == ScrubStatus(status.ended_s, damage=damage, uncompared=True)
    assert vm.primary.replica
    vm.put(b"b")
    assert not vm.scrub().damage


def test_only_the_seals_that_show_a_damaged_block_count_as_damaged(vm) -> None:
    vm.primary.seal("monday")
    vm.turn()
    for copy in ("disk", "replica"):
        vm.spoil(copy, ROT)
    vm.mirror.write(BLOCK, memoryview(b"b" * BLOCK))
    vm.primary.seal("tuesday")  # gets no checksum, and both copies agree
    assert vm.scrub().damaged_seals == ("monday", "tuesday")
    vm.primary.seal("wednesday")
    assert vm.turn().damaged_seals == ("monday", "tuesday", "wednesday")
    vm.mirror.write(0, memoryview(b"c" * CHUNK))
    vm.primary.seal("thursday")
    assert vm.scrub().damaged_seals == ("monday", "tuesday", "wednesday")


def test_a_damaged_seal_is_not_uploaded_cloned_or_backed_up(vm) -> None:
    vm.damage_old_seal()
    with pytest.raises(Refused, match="found damage"):
        vm.host.seals.release(vm.name, "monday")
    with pytest.raises(Refused, match="found damage"):
        Clones(vm.host.disks, vm.host.seals).clone(CloneDisk(0, "new.vm", ROOT, "monday", vm.name, "new"))
    assert not vm.host.disks.folder("new").exists
    backup = SealedContent(ROOT, "monday", vm.host.peer, vm.host.certificates, remote=False)
    with closing(backup), pytest.raises(LucError, match="found damage"):
        backup.read(0)
    vm.mirror.seal("backup", temporary=True)
    assert read_seal(vm.mirror, "backup") == read(vm.mirror)


@pytest.mark.parametrize(
    ("how", "data"),
    [
        ("migrate", ROT),
        ("migrate", BAD),
        ("fail_over", BAD),
        ("fail_over_to_third", ROT),
        ("_stop_and_go_on", ROT),
    ],
    ids=lambda it: it[:12],
)
def test_a_damaged_seal_moves_with_its_disk_and_stays_marked(vm, how: str, data: bytes) -> None:
    sound = vm.damage_old_seal(data)
    for step in (how, "fail_over"):
        vm.move(step)
        assert vm.status().damage
        assert vm.status().damaged_seals == vm.scrub().damaged_seals == ("monday",)
        with pytest.raises(Refused, match="found damage"):
            read_seal(vm.mirror, "monday")
        assert read_seal(vm.mirror, "tuesday") == read(vm.mirror) == sound
    vm.mirror.seals.drop("monday")
    vm.primary.poll()
    assert not vm.scrub().damage


def test_a_copy_gets_no_zeros_for_a_block_that_the_disk_uses(vm) -> None:
    vm.primary.seal("monday")
    for copy in ("disk", "replica"):
        vm.spoil(copy, BAD)
    assert vm.scrub().damaged_seals == ("monday",)
    sealed = vm.mirror.seals.open("monday", accept_damage=True)
    with pytest.raises(LucError, match="Input/output"):
        sealed.read_chunk(0, memoryview(bytearray(CHUNK)), salvage=True)


def test_a_copy_for_another_site_is_marked(vm) -> None:
    vm.damage_old_seal()
    vm.name_seal("copy")
    vm.shut_down()
    cargo = CargoDisks(vm.host.disks, vm.host.seals)
    about = cargo.step(vm.name, Describe(Content("monday")))
    assert cargo.step(vm.name, Read(Content("monday"), about.size_bytes, (0,))).pieces[0].startswith(ROT)
    for step in (Begin("token"), Finish("token", {}, "copy", about.damaged)):
        cargo.step(vm.name, step)
    assert vm.status().damaged_seals == ("copy", "monday")


def test_a_revert_gives_the_disk_the_marks_of_its_seal(vm) -> None:
    vm.damage_old_seal()
    for seal in ("monday", "tuesday"):
        vm.mirror.revert(seal)
        vm.primary.seal(f"after {seal}")
    assert vm.status().damaged_seals == ("after monday", "monday")


def test_a_replica_does_not_mark_the_seals_after_a_sound_revert(vm) -> None:
    vm.primary.seal("monday")
    vm.mirror.write(0, memoryview(b"b" * CELL))
    vm.primary.seal("tuesday")
    vm.turn()
    for copy in ("disk", "replica"):
        with (vm.folder(copy) / "disk.1").open("r+b") as file:
            file.write(ROT)
    assert vm.scrub().damaged_seals == ("tuesday",)
    vm.mirror.revert("monday")
    vm.mirror.seals.drop("tuesday")
    vm.primary.seal("wednesday")
    vm.move("fail_over")
    assert not vm.scrub().damaged_seals
    assert read_seal(vm.mirror, "wednesday") == read_seal(vm.mirror, "monday")


@pytest.mark.parametrize("marks_max", [0, 100])
def test_a_repair_clears_the_marks_of_both_copies(vm, marks_max: int) -> None:
    vm.patch.setattr(marks, "MARKS_MAX", marks_max)
    vm.damage_old_seal()
    assert read_chain(vm.folder("replica")).damage
    with pytest.raises(Refused, match="found damage"):
        read_seal(vm.mirror, "monday")
    vm.spoil("replica", b"a" * BLOCK)
    assert not vm.scrub().damage
    assert not read_chain(vm.folder("replica")).damage
    assert read_seal(vm.mirror, "monday").startswith(b"a" * CELL)


def test_a_seal_stays_marked_after_the_one_with_the_checksum_is_deleted(vm) -> None:
    vm.primary.seal("monday")
    vm.turn()
    for copy in ("disk", "replica"):
        vm.spoil(copy, ROT)
    vm.scrub()
    vm.mirror.write(BLOCK, memoryview(b"b" * BLOCK))
    vm.primary.seal("tuesday")
    vm.mirror.seals.drop("monday")
    vm.primary.poll()
    assert vm.scrub().damaged_seals == ("tuesday",)


def test_only_a_user_ends_a_dispute_whose_other_copy_is_lost(vm) -> None:
    vm.primary.seal("monday")
    vm.put(b"b")
    vm.mirror.flush()
    vm.spoil("replica", ROT)
    vm.scrub()
    vm.move("fail_over")
    assert vm.scrub().damaged_seals == ("monday",)
    assert not vm.scrub(overwrite_replica=True).damage


@pytest.mark.parametrize(("seals", "stopped"), [("", False), ("", True), ("ab", False), ("ab", True)])
def test_a_replica_that_differs_is_overwritten_on_request(vm, seals: str, stopped: bool) -> None:
    vm.spoil("replica", ROT)
    for seal in seals:  # the replica's checksums are those of wrong data
        vm.primary.seal(seal)
    if stopped:
        vm.shut_down()
    assert "differ" in vm.scrub().damage
    status = vm.scrub(overwrite_replica=True)
    assert status == ScrubStatus(status.ended_s, repaired_chunks=1)
    assert vm.has("replica", b"a" * CELL)
    status = vm.scrub()
    assert status == ScrubStatus(status.ended_s)


def test_a_damaged_disk_never_overwrites_its_replica(vm) -> None:
    vm.primary.seal("monday")
    vm.turn()
    vm.spoil("disk", ROT)
    vm.spoil("replica", b"<other bits>")
    assert vm.scrub(overwrite_replica=True).damaged_seals == ("monday",)
    assert not vm.has("replica", ROT)


def test_a_guest_writes_during_each_request_without_an_alarm(vm) -> None:
    values = iter(range(256))

    def guest() -> None:
        vm.put(bytes([next(values)]))
        vm.mirror.flush()

    vm.before(object, guest)
    status = vm.scrub()
    assert status == ScrubStatus(status.ended_s)


def test_a_repair_of_the_replica_never_undoes_a_write(vm) -> None:
    vm.spoil("replica", BAD)
    with vm.primary._polling:
        vm.before(Fetch, lambda: vm.mirror.write(0, memoryview(b"b" * BLOCK)))  # it waits for a full batch
        assert not vm.scrub().damage
    assert vm.has("replica", b"b" * BLOCK)


def test_a_late_repair_is_refused_after_a_new_session(vm) -> None:
    def restore() -> None:
        vm.host.disks.replicate_stopped(vm.name)
        vm.host.replica(vm.name)
        vm.put(b"b")
        vm.mirror.flush()

    vm.shut_down()
    vm.host.disks.opened(vm.name)
    vm.spoil("replica", BAD)
    vm.before(Rewrite, restore)
    vm.scrub()
    assert vm.has("replica", b"b" * CELL)


def test_a_replica_that_is_behind_repairs_only_its_seals(vm) -> None:
    vm.primary.seal("monday")
    vm.patch.setattr(Resync, "run", lambda _: None)
    vm.patch.setattr(vm.primary, "poll", lambda: None)
    with vm.primary._polling:
        follower, link = vm.primary.repair_source()
        follower.lose(link, None)
    vm.mirror.write(0, memoryview(b"b" * BLOCK))
    vm.mirror._flush_here()
    vm.damage(0)
    vm.damage(1)
    vm.shut_down()
    status = vm.scrub()
    assert status.uncompared
    assert status.damage.startswith("the copy on h1 is damaged at byte 0 (")
    assert read_seal(vm.host.disks.opened(vm.name), "monday").startswith(b"a" * CELL)


def test_a_disk_that_has_lost_a_write_never_passes(vm) -> None:
    vm.put(b"b")
    vm.medium.lose(vm.folder())
    with pytest.raises(OSError):
        vm.flush()
    assert vm.scrub() == ScrubStatus(progress="0 %, but a copy of the disk is incomplete")


def test_a_backup_of_a_stopped_disk_repairs_a_bad_sector(vm) -> None:
    before = read(vm.mirror)
    vm.shut_down()
    vm.spoil("disk", BAD)
    vm.host.disks.opened(vm.name).seal("backup", temporary=True)
    assert read_seal(vm.mirror, "backup") == before


def test_a_start_does_not_wait_for_a_scrub_whose_replica_hangs(vm) -> None:
    asked, opened, compare = Event(), Event(), scrub_protocol._compare

    def hang(*arguments):
        asked.set()
        assert opened.wait(PATIENCE_S)
        return compare(*arguments)

    def start() -> None:
        assert asked.wait(PATIENCE_S)
        vm.host.disks.opened(vm.name)
        opened.set()

    vm.shut_down()
    vm.patch.setattr(scrub_protocol, "_compare", hang)
    run(vm.scrub, start)
    assert vm.status().progress == "0 %"
    assert vm.turn().ended_s


def test_a_scrub_starts_on_schedule_and_resumes(vm) -> None:
    read(vm.mirror)
    assert vm.turn() == ScrubStatus()
    vm.patch.setattr(state, "DAY_S", 0.0)
    vm.patch.setattr(scrubber, "STEP_S", 0.0)
    vm.patch.setattr(comparison, "BATCH_BYTES", 1)
    *running, ended = (vm.turn() for _ in range(vm.mirror.local.chunks))
    assert running
    assert all(it.progress and not it.ended_s for it in running)
    assert vm.turn() == ended == ScrubStatus(ended.ended_s)


def test_real_services_repair_the_disk_of_a_running_guest(tmp_path: Path) -> None:
    with services(tmp_path, 2, "from lucos.disks.scrub import scrubber; scrubber.IDLE_S = 0.05") as hosts:
        host, other = hosts

        def scrub(*, overwrite_replica: bool = False) -> ScrubStatus:
            host.ask(protocol.StartScrub("db", overwrite_replica))
            wait_until(lambda: not host.listed()["db"].scrub.progress, PATIENCE_S, "the scrub")
            return host.listed()["db"].scrub

        host.attach("db", replicated=True)
        host.wait_replica("db")
        host.write("db", 0, 7)
        host.ask(protocol.Seal("db", "0123456789abcdef"))
        assert not scrub().repaired_chunks
        with (host.settings.folder / "db" / "disk").open("r+b") as file:
            file.write(ROT)
        status = scrub()
        assert status == ScrubStatus(status.ended_s, repaired_chunks=1)
        assert host.read("db", 0) == filled(7)
        host.write("db", 0, 8)
        (top,) = other.settings.folder.parent.glob("replicas/*/disk.1")
        with top.open("r+b") as file:
            file.write(ROT)
        host.ask(protocol.Seal("db", "fedcba9876543210"))
        assert scrub().damaged_seals == ("fedcba9876543210",)
        status = scrub(overwrite_replica=True)
        assert status == ScrubStatus(status.ended_s, repaired_chunks=1)


def test_a_scrub_reads_past_the_page_cache(vm) -> None:
    preadv, direct = os.preadv, []

    def noting(fd: int, *rest) -> int:
        direct.append(fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_DIRECT)
        return preadv(fd, *rest)

    vm.patch.setattr(os, "preadv", noting)
    vm.scrub()
    assert direct[0]


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.slow
def test_no_history_causes_a_false_alarm_and_rot_in_any_seal_is_repaired(tmp_path, monkeypatch, seed) -> None:
    with closing(ScrubbedVm(chance := Random(seed), tmp_path, monkeypatch)) as vm:
        for action in chance.choices([*ACTIONS], [*ACTIONS.values()], k=25):
            getattr(vm, action)()
            status = vm.scrub()
            assert status == ScrubStatus(status.ended_s), action
            local = vm.mirror.local
            chain, stack = local.layers.view
            for seal in vm.seals:
                block = chance.randrange(len(vm.seals[seal]) // BLOCK)
                for fd, mask in local.layers.locate(block // 64, stack[: chain.position(seal) + 1]):
                    if mask >> block % 64 & 1:
                        os.pwrite(fd, chance.choice((ROT.ljust(BLOCK), BAD)), block * BLOCK)
            assert not vm.scrub().damage
            vm.check()
        vm.fail_over()
