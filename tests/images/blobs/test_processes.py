"""Real processes on one file store: they write at the same time, and are killed at any moment."""

from __future__ import annotations

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random
from threading import Timer

import pytest
from blake3 import blake3

from lucos.images.blobs import Blobs
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.maintenance.garbage_collection import collect
from lucos.images.blobs.maintenance.verify import verify
from lucos.images.stores import FileStore
from lucos.images.stores.packs import begin_packs

USER = Path(__file__).with_name("store_user.py")


def run_user(
    folder: Path, seed: int, acts: int, *, lines: int | None = None, then_s: float = 0.0
) -> list[list[str]]:
    """Run a store user, and kill it after a number of lines and a delay. Returns what it acknowledged."""
    command = [sys.executable, str(USER), str(folder), str(seed), str(acts)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as user:
        assert user.stdout is not None
        promises = []
        try:
            for line in user.stdout:
                promises.append(line.split())
                if len(promises) == lines:
                    Timer(then_s, user.kill).start()
        finally:
            user.kill()
    assert user.returncode == (0 if lines is None else -9)
    return promises


def check(folder: Path, promises: list[list[str]]) -> None:
    """Check that acknowledged data survives, other writers continue, and no garbage remains."""
    blobs = Blobs([FileStore(folder)])
    catalogue = Catalogue(blobs)
    names = {image.name for image in catalogue.all()}
    lines = set(blobs.open(catalogue.get("shared").blob).read(0, 1 << 20).decode().splitlines())
    for kind, *words in promises:
        if kind == "published":
            snapshot = blobs.open(catalogue.get(words[0]).blob, int(words[1]))
            assert blake3(snapshot.read(0, snapshot.size_bytes)).hexdigest() == words[2]
        elif kind == "line":
            assert " ".join(words) in lines
        elif kind == "removed":
            assert words[0] not in names
    collect(blobs)
    assert collect(blobs).objects == 0
    verified = verify(blobs)
    assert verified.damages == ()
    objects = list(blobs.records.home.list())
    kept = [
        entry.key
        for entry in objects
        if entry.key.startswith(("blobs/", "chunks/")) and "latest" not in entry.key
    ]
    assert len(kept) == verified.objects
    assert not [entry.key for entry in objects if entry.key.startswith(("trash/", "intents/"))]
    blobs.append(catalogue.get("shared").blob, b"still works\n")
    blobs.close()
    assert not list(folder.glob(".tmp/*"))


def shared_store(folder: Path) -> None:
    blobs = Blobs([FileStore(folder)])
    with blobs.protecting():
        Catalogue(blobs).add("shared", blobs.create(chunk_bytes=4096))
    blobs.close()


@pytest.mark.parametrize("packs", [False, True], ids=["files", "packs"])
@pytest.mark.sample(1)
def test_killed_at_any_moment(tmp_path: Path, packs: bool) -> None:
    random = Random(5)
    shared_store(tmp_path)
    if packs:
        begin_packs(tmp_path)
    promises = []
    with ThreadPoolExecutor(2) as threads:
        runs = [
            threads.submit(
                run_user, tmp_path, seed, 1000, lines=random.randrange(1, 25), then_s=random.random() / 20
            )
            for seed in range(4)
        ]
        for run in runs:
            promises += run.result()
    check(tmp_path, promises)


def test_writers_in_processes_and_threads_lose_nothing(tmp_path: Path) -> None:
    """Each version of the shared blob is the one before and one more line, in an order all agree on."""
    shared_store(tmp_path)
    blobs = Blobs([FileStore(tmp_path)])
    shared = Catalogue(blobs).get("shared").blob
    with ThreadPoolExecutor(6) as threads:
        users = [threads.submit(run_user, tmp_path, seed, 5) for seed in range(2)]
        own = list(threads.map(lambda at: blobs.append(shared, b"own %d\n" % at), range(20)))
        promises = [promise for user in users for promise in user.result()]
    assert len(set(own)) == 20
    latest = blobs.open(shared)
    lines = latest.read(0, latest.size_bytes).decode().splitlines()
    assert sorted(lines) == sorted(
        [f"own {at}" for at in range(20)] + [f"{seed} {act}" for seed in range(2) for act in range(5)]
    )
    sizes = [version.size_bytes for version in reversed(blobs.log(shared))]
    assert len(sizes) == 31
    assert sizes == sorted(set(sizes))
    blobs.close()
    check(tmp_path, promises)
