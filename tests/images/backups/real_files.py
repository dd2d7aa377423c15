"""Single files from the backup of a disk that mkfs made.

Run by name, with the extra `files` installed: pytest tests/images/backups/real_files.py
"""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from lucos.errors import AlreadyExists, UnknownObject
from lucos.images.backups import Damaged
from lucos.images.backups.files import DiskFiles, FileEntry
from support.images.backups import Site, flip, noise

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


@pytest.mark.parametrize("table", ["gpt", "dos", ""])
def test_files_come_out_of_a_backup(site: Site, tmp_path: Path, table: str) -> None:
    tree, raw, out = tmp_path / "tree", tmp_path / "disk.raw", tmp_path / "out"
    (tree / "etc").mkdir(parents=True)
    (tree / "etc/größe").write_bytes(noise(1, 3_000_001) + bytes(3 << 20))
    (tree / "etc/su").write_bytes(b"program")
    (tree / "etc/su").chmod(0o4755)
    (tree / "etc/link").symlink_to("/etc/su")
    os.mkfifo(tree / "etc/pipe")
    raw.touch()
    os.truncate(raw, 40 << 20)
    if table:
        subprocess.run(["sfdisk", "-q", raw], input=f"label: {table}\n1M,1M\n2M,32M\n".encode(), check=True)
    offset, volume = (2 << 20, "2") if table else (0, "disk")
    subprocess.run(["mkfs.ext4", "-qF", "-d", tree, "-E", f"offset={offset}", raw, "32M"], check=True)
    blob = site.blobs.create()
    site.blobs.append(blob, raw.read_bytes())
    disk = site.back_up(site.blobs.open(blob)).disks["db"]
    with site.open() as repository:
        files = DiskFiles(repository.pages, disk)
        volumes = [("1", "unknown"), ("2", "ext")] if table else [("disk", "ext")]
        assert [each[:2] for each in files.entries()] == volumes
        assert [each.kind for each in files.entries(f"/{volume}/etc")] == ["file", "link", "other", "file"]
        assert files.entries(f"{volume}/etc/su") == [FileEntry("su", "file", 7)]
        assert not files.warning(volume)
        files.copy(f"/{volume}/etc", out)
        assert sorted(os.listdir(out)) == ["größe", "link", "su"]
        assert (out / "größe").read_bytes() == (tree / "etc/größe").read_bytes()
        assert (os.readlink(out / "link"), (out / "su").stat().st_mode & 0o7777) == ("/etc/su", 0o755)
        files.copy(f"/{volume}/etc/link", tmp_path / "followed")
        assert (tmp_path / "followed").read_bytes() == b"program"
        with pytest.raises(AlreadyExists):
            files.copy(f"/{volume}/etc/su", out)
        for path, why in (("/etc/su", "no file system"), (f"/{volume}/etc/none", "has no")):
            with pytest.raises(UnknownObject, match=why):
                files.entries(path)
        flip(site.packs()[0], 1_500_000)
        with pytest.raises(Damaged):
            DiskFiles(repository.pages, disk).copy(f"/{volume}", tmp_path / "all")
        assert not (tmp_path / "all").exists()
