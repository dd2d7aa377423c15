"""What libguestfs sends of a guest's folder is written only into the copy."""

import io
import os
import tarfile

import pytest

from lucos.backups.files import unpack


def archive(*members):
    stream = io.BytesIO()
    with tarfile.open(fileobj=stream, mode="w") as tar:
        for name, kind, link in ((".", tarfile.DIRTYPE, ""), *members):
            member = tarfile.TarInfo(name)
            member.type, member.linkname, member.mode = kind, link, 0o4777
            tar.addfile(member)
    stream.seek(0)
    return stream


def test_a_copy_has_links_and_neither_devices_nor_set_id_bits(tmp_path):
    members = (
        ("./a", tarfile.REGTYPE, ""),
        ("./b", tarfile.LNKTYPE, "./a"),
        ("./c", tarfile.SYMTYPE, "/a"),
        ("./null", tarfile.CHRTYPE, ""),
    )
    unpack(archive(*members), copy := tmp_path / "copy")
    assert sorted(os.listdir(copy)) == ["a", "b", "c"]
    assert ((copy / "b").stat().st_mode & 0o7777, os.readlink(copy / "c")) == (0o755, "/a")


@pytest.mark.parametrize("name", ["../new", "./up/new", "{outside}/new"])
@pytest.mark.parametrize("hard_link", [False, True])
def test_no_name_leads_out_of_the_copy(tmp_path, name, hard_link):
    name = name.format(outside=tmp_path)
    last = ("./x", tarfile.LNKTYPE, name) if hard_link else (name, tarfile.REGTYPE, "")
    with pytest.raises(ValueError, match="no file can have the name"):
        unpack(archive(("./up", tarfile.SYMTYPE, ".."), last), tmp_path / "copy")
    assert os.listdir(tmp_path) == ["copy"]
