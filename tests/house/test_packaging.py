"""An installation has what the product needs: programs for the Debian package, the web UI for pip."""

from __future__ import annotations

import ast
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from documents import ROOT

from lucos import __version__
from support.machines.releases import CHANGELOG, COMMITS

SOURCE = ROOT / "src/lucos"
ESSENTIAL = "apt-cache apt-get cat dpkg dpkg-deb dpkg-query env nsenter setpriv setsid sh unshare"
DEPENDS = {
    "etcd-server": "etcd",
    "iproute2": "bridge ip ss tc",
    "libvirt-clients": "virsh",
    "libvirt-daemon-system": "libvirtd",
    "mount": "mount",
    "mtools": "mcopy mformat",
    "nftables": "nft",
    "openssh-client": "ssh",
    "qemu-system-x86": "qemu-system-x86_64",
    "qemu-utils": "qemu-img",
    "systemd": "journalctl systemctl systemd-run",
    "wireguard-go": "wireguard-go wireguard",
    "wireguard-tools": "wg",
}
# For optional features, which name the package that they lack.
RECOMMENDS = {
    "syslinux": "syslinux",
    "tcc": "tcc",
    "fuse3": "fusermount3",
    "freeipmi-tools": "ipmi-raw",
    "ethtool": "ethtool",
    "kmod": "modprobe",
    "lzop": "lzop",
}
# Run only to undo what the same program has done on that host.
PRESENT_IF_NEEDED = "dmsetup mdadm"
# Only on hosts that have booted Xen. Its packages change the boot loader, so ours must not bring them.
OF_XEN = "xl xenstore-read"
RUNNER = re.compile(
    r"(subprocess|shutil)\.(run|Popen|check_\w+|which)|.*subprocess_exec|os\.execvp|_?run|run_program.*|which"
)


def programs() -> Iterator[str]:
    """Those that the source starts or looks up by a literal name."""
    for path in SOURCE.rglob("*.py"):
        if re.search(r"subprocess|run_program|execvp|which\(|\.programs", text := path.read_text()):
            for call in ast.walk(ast.parse(text)):
                if isinstance(call, ast.Call) and call.args and RUNNER.fullmatch(ast.unparse(call.func)):
                    yield from re.findall(r"^[*\[(]*'([a-z][\w-]+)'", ast.unparse(call.args[0]))


def test_the_package_brings_every_program_that_the_product_runs() -> None:
    control = (ROOT / "packaging/debian/control").read_text()
    for field, packages in (("Depends", DEPENDS), ("Recommends", RECOMMENDS)):
        assert not packages.keys() - {*re.findall(rf"^{field}: (.*)", control, re.MULTILINE)[0].split(", ")}
    found = {*programs()}
    assert {"mformat", "nft", "ssh"} <= found
    known = ["luc", ESSENTIAL, PRESENT_IF_NEEDED, OF_XEN, *DEPENDS.values(), *RECOMMENDS.values()]
    assert found <= {*" ".join(known).split()}


def test_the_changelog_starts_with_this_version_and_has_the_commit_of_each_release() -> None:
    headings = re.findall(r"^## (.*)", CHANGELOG, re.MULTILINE)
    assert headings[0].split()[0] == __version__
    assert headings[1:] == [it for it in COMMITS if it != __version__]  # no commit can name itself


@pytest.mark.slow
def test_pip_installs_the_web_ui_from_git_without_npm(tmp_path: Path) -> None:
    """Installs the last commit, not the work tree."""
    (tools := tmp_path / "bin").mkdir()
    (tools / "git").symlink_to(shutil.which("git"))
    install = [
        sys.executable,
        "-m",
        "pip",
        "install",
        "--no-deps",
        "--no-compile",
        "--target",
        tmp_path / "site",
    ]
    # pip's partial clone of a shallow checkout would fetch missing objects without end.
    (source := tmp_path / "source").mkdir()
    commit = "git init -q; git add -Af; git -c user.name=test -c user.email=test@example.org commit -qm all"
    subprocess.run(
        ["sh", "-ec", f'git -C "$0" archive HEAD | tar -x; {commit}', ROOT], cwd=source, check=True
    )
    subprocess.run([*install, f"git+{source.as_uri()}"], env=os.environ | {"PATH": str(tools)}, check=True)
    static = tmp_path / "site/lucos/web/static"
    own = [path for path in static.rglob("*.js") if not path.is_relative_to(static / "vendor")]
    used = {
        name
        for path in (*own, static / "index.html")
        for name in re.findall(r'vendor/[^"]+', path.read_text())
    }
    assert len(used) > 5
    assert [name for name in used if not (static / name).is_file()] == []
