"""`luc backup files` on a stock server with libguestfs, and without a cluster: `make test-backups`."""

from __future__ import annotations

import json
import os
from contextlib import closing

import pytest
from machines import Bed

from lucos.images.blobs import Blobs
from lucos.storage.repository import Target, new_key
from servers import Servers
from support.images.backups import Site, flip, noise
from support.images.memory_store import MemoryStore
from support.stock_debian import newest_package, with_package

# A real server has a kernel already.
LIBGUESTFS = ("python3-guestfs", "libguestfs-xfs", "linux-image-cloud-amd64")
DATA = noise(1, 3_000_001) + bytes(3 << 20)
# A system on LVM, whose power is cut: /etc/late is only in the journal.
MAKE_DISK = r"""python3 - <<'END'
import guestfs, shutil
g = guestfs.GuestFS()
g.set_backend_setting("force_tcg", "1")
g.disk_create("live.raw", "raw", 420 << 20)
g.add_drive_opts("live.raw", format="raw")
g.launch()
g.part_disk("/dev/sda", "gpt")
g.pvcreate("/dev/sda1")
g.vgcreate("vg", ["/dev/sda1"])
for name, size_mib, kind, folder in (("root", 40, "ext4", "/"), ("srv", 320, "xfs", "/srv")):
    g.lvcreate(name, "vg", size_mib)
    g.mkfs(kind, f"/dev/vg/{name}")
    g.mount(f"/dev/vg/{name}", folder)
    for each in ("/bin", "/etc", "/srv"):
        g.mkdir_p(each)
g.write("/etc/fstab", b"/dev/vg/root / ext4 defaults 0 1\n/dev/vg/srv /srv xfs defaults 0 2\n")
g.upload("data", "/srv/größe")
g.write("/srv/su", b"program")
g.chmod(0o4755, "/srv/su")
g.ln("/srv/su", "/srv/twin")
g.ln_s("/srv/su", "/srv/link")
g.mkfifo(0o600, "/srv/pipe")
g.debug("sh", [r"echo old >/sysroot/srv/$(printf 'caf\351'); sync; echo late >/sysroot/etc/late"])
g.debug("sh", ["sync /sysroot/etc/late"])
shutil.copy("live.raw", "disk.raw")
END"""


@pytest.fixture(scope="module")
def alone(bed: Bed) -> Servers:
    return Servers(bed, bed.up(1, with_package(newest_package(), 13, LIBGUESTFS)))


def test_files_come_out_of_a_backup(alone: Servers) -> None:
    home = alone.machines["h1"].root / "root"
    (home / "data").write_bytes(DATA)
    alone.machines["h1"].sh(MAKE_DISK, 1800.0)
    with closing(Blobs([MemoryStore()])) as blobs:
        site = Site(home, blobs, Target(str(home / "nas"), new_key()))
        blob = blobs.create()
        blobs.append(blob, (home / "disk.raw").read_bytes())
        site.back_up(blobs.open(blob))
    (home / "key").write_text(site.target.key)
    files = "backup files --target ./nas --key-file key db"

    def luc(words: str) -> str:
        print(said := alone.machines["h1"].sh(f"luc {files} {words}"), flush=True)
        return said

    listing = {each["name"]: each["kind"] for each in json.loads(luc("/ --volume vg/srv -o json"))}
    kinds = {"caf\\xe9": "unknown", "link": "link", "pipe": "other"}
    assert listing == kinds | dict.fromkeys(("größe", "su", "twin"), "file")

    luc("/ --to all")
    out = home / "all/srv"
    assert sorted(os.listdir(bytes(out))) == [b"caf\xe9", "größe".encode(), b"link", b"su", b"twin"]
    assert ((out / "größe").read_bytes(), (home / "all/etc/late").read_text()) == (DATA, "late\n")
    assert (os.readlink(out / "link"), (out / "su").stat().st_mode & 0o7777) == ("/srv/su", 0o755)
    assert (out / "twin").samefile(out / "su")
    luc("/srv/link --to followed")
    assert (home / "followed").read_bytes() == b"program"

    assert "exists" in alone.refused("h1", files, "/srv/su --to followed")
    assert "has no /none" in alone.refused("h1", files, "/none --volume vg/root")
    flip(site.packs()[0], 1_500_000)
    assert "is damaged" in alone.refused("h1", files, "/ --volume vg/srv --to half")
    assert not [*home.glob("half"), *home.glob(".luc-*")]
