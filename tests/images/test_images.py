"""The archive writer, and the mini image's build and guest script."""

from __future__ import annotations

import re
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from lucos.common.errors import EnvironmentMissing, InputError, LucError, OperationFailed
from lucos.images import mini
from lucos.images.cpio import Cpio
from lucos.model.vm.workload import parse_workload
from lucos.storage.library import Library
from lucos.storage.mini import install_mini


def test_cpio_is_read_by_cpio(tmp_path: Path) -> None:
    archive = Cpio()
    archive.directory("bin")
    archive.file("bin/tool", b"#!odd length", executable=True)
    archive.file("empty", b"")
    archive.link("bin/alias", "tool")
    archive.fifo("pipe")
    data = archive.finish()
    command = ["cpio", "--extract", "--quiet", "--no-absolute-filenames"]
    subprocess.run(command, input=data, cwd=tmp_path, check=True)
    assert (tmp_path / "bin/alias").read_bytes() == b"#!odd length"
    assert (tmp_path / "bin/tool").stat().st_mode & 0o777 == 0o755
    assert (tmp_path / "empty").read_bytes() == b""
    assert (tmp_path / "pipe").is_fifo()


def _deb(folder: Path) -> Path:
    """A package that is no kernel."""
    (folder / "pkg/DEBIAN").mkdir(parents=True)
    control = "Package: none\nVersion: 1\nArchitecture: all\nMaintainer: nobody\nDescription: none\n"
    (folder / "pkg/DEBIAN/control").write_text(control)
    subprocess.run(["dpkg-deb", "--build", "pkg", "none.deb"], cwd=folder, check=True, capture_output=True)
    return folder / "none.deb"


def test_a_failed_build_leaves_what_was_there(tmp_path: Path) -> None:
    disk = tmp_path / "images" / "mini.raw"
    disk.parent.mkdir()
    disk.write_bytes(b"earlier")
    garbage = tmp_path / "garbage.deb"
    garbage.write_bytes(b"no package")
    failures: list[tuple[Path, type[LucError], str]] = [
        (garbage, OperationFailed, "dpkg"),
        (_deb(tmp_path), InputError, "not a Debian kernel package"),
    ]
    for package, kind, message in failures:
        with pytest.raises(kind, match=message):
            mini.build_mini(disk, kernel_package=package, progress=print)
        assert disk.read_bytes() == b"earlier"
        assert list(disk.parent.iterdir()) == [disk]


def test_the_mini_image_is_built_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its disk boots on any PC: the tests on real guests show that. Here it is put into the store."""
    built = []

    def build(disk: Path, *, progress: mini.Progress) -> str:
        built.append(disk)
        disk.write_bytes(bytes([len(built)]) * 4096)
        return "6.12.48+deb13-cloud-amd64"

    monkeypatch.setattr(mini, "build_mini", build)
    with closing(Library(tmp_path)) as images:
        assert [install_mini(images, progress=print).number for _ in range(2)] == [1, 1]
        assert (
            images.catalogue.get("mini").about.items()
            >= {"ready": mini.READY, "memory_min_mib": "96"}.items()
        )
        monkeypatch.setattr(mini, "GUEST_SCRIPTS", (Path(__file__),))
        assert install_mini(images, progress=print).number == 2
        assert len(built) == 2
        assert images.open("mini").read(0, 1) == b"\2"


def test_what_has_to_be_installed_is_named_at_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A stock server has none of it, or a busybox that is not static."""
    monkeypatch.setenv("PATH", str(tmp_path))
    for content in (None, b"\x7fELF /lib64/ld-linux-x86-64.so.2"):
        monkeypatch.setattr(mini, "BUSYBOX", tmp_path / "busybox")
        if content:
            mini.BUSYBOX.write_bytes(content)
        with pytest.raises(EnvironmentMissing, match="mcopy, syslinux, tcc, a static busybox") as caught:
            mini.build_mini(tmp_path / "mini.raw", progress=print)
        assert caught.value.hint == "apt-get install busybox-static mtools syslinux tcc"


def _guest_accepts(workload: str) -> bool:
    """The guest's own check, taken from its script and run by the shell it runs in."""
    script = mini.GUEST_SCRIPTS[0].read_text()
    functions = script[script.index("number() {") : script.index("jobs_now=")]
    test = f'address=10.1.0.2/24\n{functions}\nIFS=+; set -- $1; unset IFS; check "$@"'
    return subprocess.run([str(mini.BUSYBOX), "sh", "-c", test, "sh", workload], check=False).returncode == 0


_GOOD = ("idle", "tick", "cpu:1", "cpu:100", "cpu:20+tick", "dirty:8", "dirty:10000+cpu:7+tick")
_GOOD += ("work:5", "tick+rest:3,work:60@25,rest:99999", "talk:web2+ping:10.1.0.3+talk:db@2")
_BAD = (
    "",
    "cpu",
    "cpu:",
    "cpu:0",
    "cpu:101",
    "cpu:-1",
    "cpu:1.5",
    "dirty:10001",
    "dance",
    "tick+dance",
    "tick:3",
    "work:0",
    "work:5@0",
    "work:5@101",
    "rest:5@10",
    "work:5,",
    "work:5,cpu:20",
    "rest:100000",
    "ping",
    "talk:",
    "talk:db@0",
    "ping:db@2",
)


@pytest.mark.parametrize("workload", _GOOD + _BAD)
def test_guest_and_model_agree_on_workloads(workload: str) -> None:
    try:
        parse_workload(workload)
    except InputError:
        assert not _guest_accepts(workload)
    else:
        assert _guest_accepts(workload)


def test_the_guest_script_has_what_it_runs() -> None:
    """Every applet the script calls is in the archive: none is missed only when a workload starts."""
    script = re.sub(r"#.*", "", "".join(path.read_text() for path in mini.GUEST_SCRIPTS))
    applets = subprocess.run([str(mini.BUSYBOX), "--list"], capture_output=True, text=True, check=True)
    builtin = {"echo", "kill", "printf", "read", "true"}
    only_words = {"busybox", "false", "hosts", "id", "link", "route", "tty", "uptime", "w"}
    used = set(re.findall(r"[a-z]+", script)) & set(applets.stdout.split()) - builtin - only_words
    assert used >= {"mount", "insmod", "dd"}
    assert used <= set(mini._APPLETS_START + mini._APPLETS_CONSOLE)
