"""A VM's TPM follows its disk. The tests write the file that swtpm would; tests/guests has real ones."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from uuid import uuid4

import pytest
from test_guests import SIZE, HostOfDisks

from lucos.actors.disks import Verb
from lucos.common.errors import Refused
from lucos.disks.guest import nvram
from lucos.disks.guest.attachment import Attach
from lucos.images.blobs import Blobs
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.maintenance.garbage_collection import collect
from support.images.memory_store import MemoryStore

VM = "shop.db"


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[HostOfDisks]:
    monkeypatch.setattr(nvram, "LIBVIRT", tmp_path / "libvirt")
    with closing(Blobs([MemoryStore()])) as blobs:
        with blobs.protecting():
            Catalogue(blobs).add("base", blobs.create(SIZE))
        host = HostOfDisks(tmp_path / "h1", blobs)
        yield host
        host.stop()


def boot(host: HostOfDisks, image: str = "base", again: bool = False) -> tuple[str, Path]:
    """The VM's disk, and the file of its TPM."""
    disk = str(uuid4())
    host.disks.attach(Attach(disk, image, VM, again=again, force=again))
    host.disks.images.nvram.restore(disk, image, "bios", VM if again else "")
    tpm = nvram.places(disk)["tpm"]
    tpm.parent.mkdir(parents=True, exist_ok=True)
    return disk, tpm


def test_it_is_kept_restored_and_collected(host: HostOfDisks) -> None:
    disk, tpm = boot(host)
    tpm.write_text("first")
    number = host.checkpoint(disk, VM)
    tpm.write_text("second")
    host.end(disk, VM)
    assert not tpm.parent.exists()
    for image, again, expected in (("base", True, "second"), (f"{VM}@{number}", False, "first")):
        disk, tpm = boot(host, image, again)
        assert tpm.read_text() == expected
        host.end(disk, VM)
    (kept,) = host.publish(VM)
    host.change(Verb.RENAME, "1+aside", VM, "fence")
    host.change(Verb.REMOVE, "1+aside")
    collect(host.blobs)
    assert {key.split("/")[1] for key in host.keys("nvram/")} == {Catalogue(host.blobs).get(kept).blob}
    assert not boot(host)[1].exists()
    assert boot(host, kept)[1].read_text() == "first"


def test_it_outlives_a_host_which_then_cannot_overwrite_it(host: HostOfDisks) -> None:
    lost, tpm = boot(host)
    tpm.write_text("sealed")
    host.disks.save_nvram(lost, VM, "base")
    assert boot(host, again=True)[1].read_text() == "sealed"
    tpm.write_text("stale")
    with pytest.raises(Refused, match="began again elsewhere"):
        host.disks.save_nvram(lost, VM, "base")
    assert boot(host, again=True)[1].read_text() == "sealed"


def test_it_goes_with_a_disk_that_is_revived_set_aside_copied_or_reverted(host: HostOfDisks) -> None:
    former, tpm = boot(host)
    tpm.write_text("first")
    number = host.checkpoint(former, VM)
    tpm.write_text("second")
    host.disks.end(former)
    disk = str(uuid4())
    host.disks.attach(Attach(disk, "base", VM, again=True, former=former))
    assert not tpm.exists()
    host.disks.end(disk)
    host.store(disk, "1+aside")
    host.change(Verb.COPY, "2+aside", f"{VM}@{number}")
    for source, expected in (("1+aside", "second"), ("2+aside", "first"), ("base", None)):
        host.change(Verb.REVERT, VM, source, source)
        tpm = boot(host, again=True)[1]
        assert (tpm.read_text() if tpm.exists() else None) == expected
