"""The memory image of clones: hosts pass it on, and it goes with its VM."""

from __future__ import annotations

import random
from contextlib import ExitStack, closing
from pathlib import Path

from lucos.disks.guest.generations import Generations
from lucos.disks.guest.memory_images import Memories
from lucos.disks.guest.vm_images import VmImages, memory_of
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.peers import PeerSettings
from support.images.peers import Site


def test_the_store_sends_it_once_and_clones_reuse_their_copies(tmp_path: Path) -> None:
    with ExitStack() as stack:
        site = stack.enter_context(closing(Site(tmp_path, random.Random(1).randbytes(100_000), 16384)))
        site.start(3, settings=PeerSettings(deadline_s=60.0, news_s=60.0))
        catalogue = Catalogue(site.blobs)
        images = VmImages(site.blobs, Generations(site.blobs))
        images.make("storm.w1", 4096)
        image = f"storm.w1@{catalogue.resolve('storm.w1').version.number}"
        catalogue.add(memory_of(image), site.snapshot.blob)
        for number, host in enumerate(site.copies):
            memories = stack.enter_context(
                closing(
                    Memories(
                        tmp_path / str(number),
                        site.blobs,
                        host.peers,
                        VmImages(site.blobs, Generations(site.blobs)),
                    )
                )
            )
            for clone in (tmp_path / f"{number}a", tmp_path / f"{number}b"):
                memories.copy(image, str(clone))
                assert clone.read_bytes() == site.data
            (tmp_path / f"{number}a").write_bytes(b"another description")
            assert (tmp_path / f"{number}b").read_bytes() == site.data
            used = (tmp_path / f"{number}a").stat().st_ino
            (tmp_path / f"{number}a").unlink()
            memories.copy(image, str(tmp_path / "next"))
            assert (tmp_path / "next").stat().st_ino == used
            assert (tmp_path / "next").read_bytes() == site.data
        assert {site.reads(chunk) for chunk in range(7)} == {1}
        images.forget([image])
        assert [named.name for named in catalogue.all()] == ["storm.w1"]
