"""Chunks in packs: acknowledged writes survive, and deletions free their space."""

from __future__ import annotations

import errno
import os
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from random import Random

import pytest

from lucos.images import plain_file
from lucos.images.blobs import Blobs
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.chunks import CHUNK_BYTES, ChunkRef, digest
from lucos.images.blobs.maintenance.garbage_collection import collect
from lucos.images.blobs.maintenance.verify import verify
from lucos.images.stores import FileStore, NoObject, StoreFailed, packs
from lucos.images.stores.packs import begin_packs, link_packs
from support.storage.mounts import mounted, tmpfs

PAGE = 4096
Chunks = dict[str, bytes]


def chunks(seed: float, count: int, size_bytes: int = 10_000) -> Chunks:
    made = map(Random(seed).randbytes, [size_bytes] * count)
    return {ChunkRef(digest(data), 0).key: data for data in made}


def packed(root: Path) -> closing[FileStore]:
    store = FileStore(root)
    begin_packs(root)
    return closing(store)


def files(root: Path) -> list[Path]:
    return [*root.glob("packs/*.pack")]


def room_bytes(root: Path) -> int:
    return sum(path.stat().st_blocks * 512 for path in files(root))


def content(store: FileStore) -> Chunks:
    """All chunks that it says it has, in the trash or not."""
    keys = [key for prefix in ("chunks/", "trash/chunks/") for key, _ in store.list(prefix)]
    assert store.has(keys) == {*keys}
    return {key.removeprefix("trash/"): store.get(key) for key in keys}


def check(root: Path, promised: Chunks) -> None:
    """Check that the store has these chunks, returns no wrong data, and still works."""
    with closing(FileStore(root)) as store:
        found = content(store)
        assert promised.keys() <= found.keys()
        assert all(ChunkRef.of(key).hash == digest(data) for key, data in found.items())
        store.put((more := chunks(0.5, 1)).items())
        assert content(store) == found | more


@pytest.fixture
def store(tmp_path: Path) -> Iterator[FileStore]:
    with packed(tmp_path) as made:
        yield made


def test_many_writers_fill_few_files(
    store: FileStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(packs, "PACK_BYTES", 100_000)
    monkeypatch.setattr(packs, "ROWS", 4)
    made = chunks(1, 18)
    for chunk in made.items():
        with closing(FileStore(tmp_path)) as writer:
            writer.put([chunk])
    assert len(files(tmp_path)) == 2
    assert not (tmp_path / "chunks").exists()
    assert content(store) == made
    assert all(store.vouches(key, store.get(key)) for key in made)


def test_loose_chunks_stay_and_a_collection_gives_room_back(tmp_path: Path) -> None:
    data = [*chunks(1, 24, CHUNK_BYTES).values()]
    with closing(Blobs([FileStore(tmp_path)])) as blobs:
        catalogue = Catalogue(blobs)

        def add(name: str, pieces: list[bytes]) -> str:
            with blobs.protecting():
                return catalogue.add(
                    name, blobs.create(len(pieces) * CHUNK_BYTES, chunks=enumerate(pieces))
                ).blob

        add("loose", data[:8])
        begin_packs(tmp_path)
        add("all", data)
        assert len([*tmp_path.glob("chunks/*/*")]) == 8
        kept = add("kept", data[::4])
        for name in ("loose", "all"):
            catalogue.remove(name)
        assert collect(blobs).objects >= 18
        assert blobs.read(kept, 1, 0, 6 * CHUNK_BYTES) == b"".join(data[::4])
        assert verify(blobs).damages == ()
        assert len([*tmp_path.glob("chunks/*/*")]) == 2
        assert room_bytes(tmp_path) < 1.05 * 4 * CHUNK_BYTES
        catalogue.remove("kept")
        collect(blobs)
        assert files(tmp_path) == []


def test_a_chunk_that_is_loose_and_packed_is_one(tmp_path: Path) -> None:
    ((key, data),) = chunks(1, 1).items()
    with closing(FileStore(tmp_path)) as store:
        store.put([(key, data)])
        begin_packs(tmp_path)
        store.put([(key, data)])
        assert [entry.key for entry in store.list()] == [key]
        store.rename(key, f"trash/{key}")
        assert [entry.key for entry in store.list()] == [f"trash/{key}"]
        store.delete([f"trash/{key}"])
        assert [*store.list()] == []


def test_a_folder_that_other_machines_see_gets_no_packs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mounts, exports = tmp_path / "mounts", tmp_path / "etab"
    monkeypatch.setattr("lucos.images.mounts.MOUNTED", mounts)
    monkeypatch.setattr(packs, "_EXPORTS", exports)
    mounts.write_text(f"/dev/a / ext4 rw 0 0\nnas:/x {tmp_path}/on\\040nfs nfs4 rw 0 0\n")
    exports.write_text(f"{tmp_path}/exported\t*(rw)\n")
    for name in ("on nfs", "exported", "own"):
        with packed(tmp_path / name / "store") as store:
            store.put(chunks(1, 1).items())
        assert bool(files(tmp_path / name / "store")) == (name == "own")
    (tmp_path / "own").rename(tmp_path / "on nfs/moved")
    with (
        closing(FileStore(tmp_path / "on nfs/moved/store")) as store,
        pytest.raises(StoreFailed, match="local"),
    ):
        store.has(chunks(1, 1))


def lose(index: Path) -> None:
    index.unlink()


def empty(index: Path) -> None:
    os.truncate(index, 0)


def overwrite(index: Path) -> None:
    index.write_bytes(Random(1).randbytes(index.stat().st_size))


def overwrite_a_table(index: Path) -> None:
    with index.open("r+b") as file:
        os.pwrite(file.fileno(), bytes(PAGE), PAGE)


def put_back_an_old_one(index: Path) -> None:
    index.with_name("old").replace(index)


@pytest.mark.parametrize("damage", [lose, empty, overwrite, overwrite_a_table, put_back_an_old_one])
def test_the_index_is_made_again(tmp_path: Path, damage: Callable[[Path], None]) -> None:
    first, second, index = chunks(1, 6), chunks(2, 6), tmp_path / "packs/index.db"
    with packed(tmp_path) as store:
        store.put(first.items())
    shutil.copy(index, index.with_name("old"))
    with packed(tmp_path) as store:
        store.put(second.items())
        gone, *kept = second
        store.delete([gone])
        store.rename(kept[0], f"trash/{kept[0]}")
    del second[gone]
    damage(index)
    with closing(FileStore(tmp_path)) as store:
        assert content(store) == first | second


def test_nobody_goes_on_with_an_index_that_was_replaced(store: FileStore, tmp_path: Path) -> None:
    made = chunks(1, 3)
    key, *_ = made
    store.put(made.items())
    store.rename(key, f"trash/{key}")
    lose(tmp_path / "packs/index.db")
    with closing(FileStore(tmp_path)) as other:
        assert other.has([key])  # and so a version may refer to it
        store.delete([f"trash/{key}"])
        store.put((more := chunks(2, 1)).items())
        assert content(other) == made | more


def test_a_pack_inside_a_chunk_is_not_taken_for_chunks(store: FileStore, tmp_path: Path) -> None:
    with packed(tmp_path / "guest") as guest:
        guest.put(chunks(1, 2).items())
    data = bytes(PAGE - packs.HEADER_BYTES) + files(tmp_path / "guest")[0].read_bytes()
    store.put([(ChunkRef(digest(data), 0).key, data), *(after := chunks(2, 1)).items()])
    with files(tmp_path)[0].open("r+b") as pack:
        pack.write(b"damage")
    lose(tmp_path / "packs/index.db")
    assert content(store) == after


def test_a_wrong_index_destroys_nothing(store: FileStore, tmp_path: Path) -> None:
    made = chunks(1, 2)
    store.put(made.items())
    with closing(sqlite3.connect(tmp_path / "packs/index.db")) as index, index:
        index.execute("UPDATE chunks SET offset = 0")
        index.execute("UPDATE packs SET chunks = 1")
    store.delete([[*made][1]])
    assert content(store) == made


def test_damage_to_a_pack_is_noticed_and_repaired_by_writing_again(store: FileStore, tmp_path: Path) -> None:
    made = chunks(1, 3)
    flipped, whole, cut = made
    store.put(made.items())
    (pack,) = files(tmp_path)
    with pack.open("r+b") as file:
        os.pwrite(file.fileno(), b"damage", 1000)
        file.truncate(pack.stat().st_size - PAGE)
    assert [store.vouches(key, store.get(key)) for key in made] == [False, True, False]
    assert store.has(made) == {flipped, whole}
    store.put((key, made[key]) for key in (flipped, cut))
    assert content(store) == made
    pack.unlink()
    assert store.has(made) == {flipped, cut}
    with pytest.raises(NoObject):
        store.get(whole)


def test_what_others_bring_is_not_vouched_for(store: FileStore) -> None:
    (key,) = chunks(1, 1)
    store.put([(key, b"wrong")], vouch=False)
    assert not store.vouches(key, store.get(key))


def test_a_pack_with_two_names_is_not_changed(store: FileStore, tmp_path: Path) -> None:
    made, more = chunks(1, 4), chunks(2, 1)
    store.put(made.items())
    before = files(tmp_path)[0].read_bytes()
    link_packs(tmp_path, tmp_path / "new")
    with closing(FileStore(tmp_path / "new")) as new:
        assert content(new) == made
        new.put(more.items())
        new.delete([*made][:2])
        new.delete([*made][2:])
        assert content(new) == more
    assert len(files(tmp_path / "new")) == 1
    assert files(tmp_path)[0].read_bytes() == before


# --- Crashes --------------------------------------------------------------------------------------------


def history(store: FileStore, chance: Random, promised: Chunks, steps: int) -> None:
    """Writes and collects; at each moment `promised` is what must not be lost."""
    for _ in range(steps):
        with suppress(StoreFailed):
            if promised and chance.random() < 0.35:
                keys = chance.sample([*promised], chance.randint(1, len(promised)))
                for key in keys:
                    del promised[key]
                    store.rename(key, f"trash/{key}")
                store.delete(f"trash/{key}" for key in keys)
            else:
                made = chunks(chance.randrange(6), chance.randint(1, 4))
                # As writers do, but at times two of them find the same chunk missing.
                there = store.has(made) if chance.random() < 0.7 else set()
                store.put((key, data) for key, data in made.items() if key not in there)
                promised |= made


def before_each_step(patch: pytest.MonkeyPatch, act: Callable[[], None]) -> None:
    acting: list[bool] = []

    def wrap(call: Callable[..., object]) -> Callable[..., object]:
        def wrapped(*args: object, **options: object) -> object:
            if not acting:
                acting.append(True)
                act()
                acting.clear()
            return call(*args, **options)

        return wrapped

    for module, name in ((os, "pwritev"), (os, "fdatasync"), (os, "fsync"), (plain_file, "fallocate")):
        patch.setattr(module, name, wrap(getattr(module, name)))


class Medium:
    """Keeps only the synced data of packs. As in Linux, a failed sync leaves the page cache unchanged."""

    def __init__(self, patch: pytest.MonkeyPatch, root: Path, chance: Random) -> None:
        self._folder, self._chance = root / "packs", chance
        self._kept: dict[Path, bytes] = {}
        self._named: set[Path] = set()
        self._lost: dict[Path, set[int]] = {}
        truncate = os.ftruncate

        def cut(fd: int, size_bytes: int) -> None:
            self._fail_at_times(0.5)
            truncate(fd, size_bytes)
            path = self._path(fd)
            self._lost[path] = {at for at in self._lost.get(path, ()) if at < size_bytes}

        patch.setattr(os, "fdatasync", self._sync)
        patch.setattr(os, "fsync", self._sync)
        patch.setattr(os, "ftruncate", cut)
        patch.setattr(plain_file, "drop_cached", self._forget)

    def crash(self, to: Path) -> None:
        """SQLite has all that it was told, which is the worst for packs; or its files are lost."""
        (to / "packs").mkdir(parents=True)
        for path in sorted(self._folder.glob("*.pack")):
            if path in self._named:
                (to / "packs" / path.name).write_bytes(self._with_old(path, self._some_pages(path)))
        index = [path for path in self._folder.glob("index.db*") if not path.name.endswith("-shm")]
        if index and self._chance.random() < 0.7:
            run("cp", *index, to / "packs")  # closing them in this process would end SQLite's locks

    def _sync(self, fd: int) -> None:
        path = self._path(fd)
        if path == self._folder:
            self._named = {*path.iterdir()}
        elif path.parent == self._folder:
            try:
                self._fail_at_times(0.15)
            except OSError:
                changed = {
                    at
                    for at in self._some_pages(path)
                    if self._with_old(path, [at]) != self._with_old(path, [])
                }
                self._lost.setdefault(path, set()).update(changed)
                raise
            finally:
                self._kept[path] = self._with_old(path, ())

    def _forget(self, fd: int) -> None:
        if (path := self._path(fd)).parent == self._folder:
            for at in sorted(self._lost.pop(path, ())):
                os.pwrite(fd, self._kept[path][at : at + PAGE], at)

    def _fail_at_times(self, share: float) -> None:
        if self._chance.random() < share:
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    def _some_pages(self, path: Path) -> list[int]:
        return [at for at in range(0, path.stat().st_size, PAGE) if self._chance.random() < 0.5]

    def _with_old(self, path: Path, pages: Iterable[int]) -> bytes:
        data = bytearray(path.read_bytes())
        old = self._kept.get(path, b"").ljust(len(data), b"\0")
        for at in {*pages, *self._lost.get(path, ())}:
            data[at : at + PAGE] = old[at : at + PAGE]
        return bytes(data)

    def _path(self, fd: int) -> Path:
        return Path(os.readlink(f"/proc/self/fd/{fd}"))


@pytest.mark.parametrize("seed", range(4))
def test_power_cuts_and_failed_syncs_lose_nothing(seed: int, tmp_path: Path) -> None:
    chance, promised, root = Random(seed), {}, tmp_path / "store"
    cuts: dict[Path, Chunks] = {}

    def cut() -> None:
        if chance.random() < 0.2:
            medium.crash(to := tmp_path / str(len(cuts)))
            cuts[to] = {**promised}

    with packed(root) as store, pytest.MonkeyPatch.context() as patch:
        patch.setattr(packs, "PACK_BYTES", 100_000)
        patch.setattr(packs.secrets, "randbits", chance.getrandbits)
        medium = Medium(patch, root, chance)
        before_each_step(patch, cut)
        history(store, chance, promised, 25)
    assert len(cuts) > 5
    for folder, kept in cuts.items():
        check(folder, kept)
        shutil.rmtree(folder)


def run(*command: str | Path) -> None:
    subprocess.run(command, check=True, capture_output=True)


@contextmanager
def drive(folder: Path, size_mib: int) -> Iterator[Path]:
    """A real ext4, whose medium is the file `pool/medium`."""
    with tmpfs(folder / "pool", 3 * size_mib << 20) as pool:
        run(
            "mkfs.ext4",
            "-q",
            "-b",
            "4096",
            "-m",
            "0",
            "-E",
            "lazy_itable_init=0",
            pool / "medium",
            f"{size_mib}M",
        )
        with mounted(folder / "drive", "-o", "loop,commit=600", pool / "medium") as made:
            yield made


def test_power_cuts_below_a_real_file_system_lose_nothing(tmp_path: Path) -> None:
    """A copy of the medium has nothing of the page cache, nor of what SQLite did not sync."""
    chance, promised, cuts = Random(1), {}, []

    def cut() -> None:
        if chance.random() < 0.12:
            run("cp", "--sparse=always", tmp_path / "pool/medium", tmp_path / "pool/copy")
            with mounted(tmp_path / "after", "-o", "loop", tmp_path / "pool/copy") as after:
                check(after / "store", promised)
            cuts.append(len(promised))

    with (
        drive(tmp_path, 32) as folder,
        packed(folder / "store") as store,
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setattr(packs, "PACK_BYTES", 100_000)
        before_each_step(patch, cut)
        history(store, chance, promised, 20)
    assert sum(map(bool, cuts)) > 3


def fill_up(folder: Path) -> None:
    with (folder / "guest").open("ab", buffering=0) as file:
        for size_bytes in (1 << 20, PAGE):
            with suppress(OSError):
                while True:
                    os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, size_bytes)


def test_a_full_drive_is_read_and_collected(tmp_path: Path) -> None:
    data = [*chunks(1, 160, CHUNK_BYTES).values()]
    with drive(tmp_path, 40) as folder:
        with packed(folder / "store") as store, closing(Blobs([store])) as blobs:
            blobs.providers.keep_reserve()
            kept = Catalogue(blobs).add("kept", blobs.create(CHUNK_BYTES, chunks=[(0, data[0])])).blob
            blobs.create(16 * CHUNK_BYTES, chunks=enumerate(data[:16]))
            with pytest.raises(StoreFailed, match="is full") as caught:
                blobs.create(160 * CHUNK_BYTES, chunks=enumerate(data))
            assert "luc image gc" in caught.value.hint
        fill_up(folder)
        with closing(FileStore(folder / "store")) as store:  # guests take what becomes free
            key = ChunkRef(digest(data[1]), 0).key
            assert store.has([key])
            fill_up(folder)
            store.delete([key])
            assert not store.has([key])
        (folder / "store/packs/reserve").unlink()
        fill_up(folder)
        with closing(Blobs([FileStore(folder / "store")])) as blobs:
            assert blobs.read(kept, 1, 0, CHUNK_BYTES) == data[0]
            collect(blobs)
            assert room_bytes(folder / "store") < 1.2 * CHUNK_BYTES
        run("mount", "-o", "remount,ro", folder)
        with closing(Blobs([FileStore(folder / "store")])) as blobs:
            assert blobs.read(kept, 1, 0, CHUNK_BYTES) == data[0]


def test_loose_chunks_are_read_on_a_drive_without_room_for_a_first_index(tmp_path: Path) -> None:
    loose = chunks(1, 3)
    with drive(tmp_path, 8) as folder:
        with closing(FileStore(folder / "store")) as store:
            store.put(loose.items())
        begin_packs(folder / "store")
        fill_up(folder)
        with closing(FileStore(folder / "store")) as store:
            assert content(store) == loose
            store.delete(loose)
            assert not store.has(loose)


WRITER = """
import sys
from pathlib import Path
from random import Random
from lucos.images.blobs.chunks import ChunkRef, digest
from lucos.images.stores import FileStore, packs

packs.PACK_BYTES = 200_000
store, chance = FileStore(Path(sys.argv[1])), Random(sys.argv[2])
while True:
    made = {ChunkRef(digest(data), 0).key: data for data in map(chance.randbytes, [10_000] * 3)}
    store.put(made.items())
    kept, *gone = made
    print(kept, flush=True)
    for key in gone:
        store.rename(key, f"trash/{key}")
    store.delete(f"trash/{key}" for key in gone)
"""


def test_writers_that_are_killed_lose_nothing(store: FileStore, tmp_path: Path) -> None:
    promised = set()
    with ExitStack() as stack:
        writers = []
        for seed in "123":
            command = [sys.executable, "-c", WRITER, str(tmp_path), seed]
            writers.append(stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True)))
            stack.callback(writers[-1].kill)
        for writer in writers:
            assert writer.stdout
            promised |= {writer.stdout.readline().strip() for _ in range(15)}
            assert store.has(promised) == promised
            writer.kill()
            promised |= {*writer.stdout.read().split()}
    check(tmp_path, dict.fromkeys(promised, b""))
