"""Root file systems of stock Debian, as layers of an overlay. Each layer is made once, as root, and kept."""

from __future__ import annotations

import fcntl
import hashlib
import os
import re
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

ROOT = Path(__file__).parents[2]
CACHE = Path("/var/cache/luc-machines")
CODENAMES = {13: "trixie", 12: "bookworm"}
MINIMAL = "systemd,systemd-sysv,dbus,iproute2,ca-certificates,libpam-systemd,procps,kmod"
PACKAGES_KEPT = 6  # suites run side by side, some with earlier releases
INSTALL = "apt-get install -qqy --no-install-recommends"
NSPAWN = ("systemd-nspawn", "-q", "--register=no", "--keep-unit", "--pipe", "--resolv-conf=copy-host")


def run(*argv: object, **options: object) -> str:
    """What a command says; raises `RuntimeError` with that when it fails."""
    command = [str(word) for word in argv]
    done = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    if done.returncode:
        raise RuntimeError(f"{' '.join(command)}: {done.stdout}{done.stderr}")
    return done.stdout


def newest_package() -> Path:
    packages = sorted((ROOT / "dist").glob("luc_*.deb"), key=lambda path: path.stat().st_mtime)
    if not packages:
        raise FileNotFoundError("there is no package: make deb")
    return packages[-1]


def share_pip_settings(root: Path) -> list[str]:
    """Let pip reach its packages there as it does here. Returns options for systemd-nspawn."""
    for path in filter(os.path.exists, ("/etc/pip.conf", "/usr/local/share/ca-certificates")):
        run("cp", "-a", "--parents", path, root)
    names = ("PIP_INDEX_URL", "http_proxy", "https_proxy", "no_proxy")
    return [f"--setenv={name}={os.environ[name]}" for name in names if name in os.environ]


def inside(root: Path, script: str, *options: str) -> None:
    """Run a script with the disk `root` as its file system and this machine's network."""
    options += ("--capability=all", "--setenv=DEBIAN_FRONTEND=noninteractive")
    run(*NSPAWN, "-D", root, *options, "bash", "-euc", script, stdin=subprocess.DEVNULL)


def overlay(below: list[Path], writes: Path, root: Path) -> None:
    for folder in (writes, root, writes.with_name(f"{writes.name}.work")):
        folder.mkdir(parents=True, exist_ok=True)
    layers = f"lowerdir={':'.join(map(str, below))},upperdir={writes},workdir={writes}.work"
    run("mount", "-t", "overlay", "overlay", "-o", layers, root)


@contextmanager
def mounted(below: list[Path], writes: Path) -> Iterator[Path]:
    """The root of these layers. What is written there goes to the folder `writes`."""
    root = writes.with_name(f"{writes.name}.root")
    overlay(below, writes, root)
    try:
        yield root
    finally:
        run("umount", root)
        root.rmdir()
        shutil.rmtree(f"{writes}.work")


def layer(name: str, below: list[Path], make: Callable[[Path], None]) -> list[Path]:
    """The layers of a disk with one more on top."""
    made, draft = CACHE / name, CACHE / f"{name}.draft"
    if made.exists():  # another run may hold the lock for minutes
        return [made, *below]
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not made.exists():
            print(f"making the disk's part {name}", flush=True)
            shutil.rmtree(draft, ignore_errors=True)
            if below:
                with mounted(below, draft) as root:
                    make(root)
            else:
                make(draft)
            draft.rename(made)
    return [made, *below]


def bare(release: int) -> list[Path]:
    """A minimal Debian with its own suites alone. Packages come to it as they come to this machine."""
    codename = CODENAMES[release]

    def make(root: Path) -> None:
        here = run("bash", "-c", '. /etc/os-release; printf "$VERSION_CODENAME"')
        lines = run("bash", "-c", f". scripts/setup-system.sh; list_archives {here}", cwd=ROOT)
        sources = "".join(line for line in lines.splitlines(True) if "-backports" not in line)
        sources = sources.replace(here, codename)
        mirror = re.findall(rf"(\S+) {codename} ", sources)[0]
        run("debootstrap", "--variant=minbase", f"--include={MINIMAL}", codename, root, mirror)
        (root / "etc/apt/sources.list").write_text(sources)
        shutil.copytree("/etc/apt/apt.conf.d", root / "etc/apt/apt.conf.d", dirs_exist_ok=True)
        inside(root, "apt-get update -qq; systemctl enable -q systemd-networkd")

    return layer(f"debian-{release}", [], make)


def _install(names: list[str], release: int, root: Path) -> None:
    install = INSTALL
    if release == 12:  # as the manual says
        mirror = re.findall(r"(\S+) bookworm ", (root / "etc/apt/sources.list").read_text())[0]
        (root / "etc/apt/sources.list.d/backports.list").write_text(f"deb {mirror} bookworm-backports main\n")
        install += " -t bookworm-backports"
    inside(root, f"apt-get update -qq; {install} {' '.join(names)}")


def with_dependencies(package: Path, release: int = 13, more: tuple[str, ...] = ()) -> list[Path]:
    """The layers of a disk with what the package needs, except etcd, and `more` packages."""
    needs = run("dpkg-deb", "-f", package, "Depends", "Recommends")
    # The package itself must bring etcd, whose service it then switches off.
    names = sorted(set(re.findall(r"[:,]\s*([a-z0-9.+-]+)", needs)) - {"python3", "etcd-server"})
    layers, key = bare(release), ""
    for wanted in filter(None, (names, [*more])):
        key = hashlib.sha256(" ".join([key, *wanted]).encode()).hexdigest()[:12]
        layers = layer(f"needs-{release}-{key}", layers, partial(_install, wanted, release))
    return layers


def with_package(package: Path, release: int = 13, more: tuple[str, ...] = ()) -> list[Path]:
    """The layers of a disk on which an administrator has installed the package, and `more` packages."""
    layers = with_dependencies(package, release, more)

    def installed(root: Path) -> None:
        shutil.copy(package, root / "root")
        inside(root, f"cd ~; apt-get update -qq; {INSTALL} ./{package.name}")

    kind = layers[0].name.replace("needs", "luc")
    name = f"{kind}-{hashlib.sha256(package.read_bytes()).hexdigest()[:12]}"
    layers = layer(name, layers, installed)
    layers[0].touch()
    for old in sorted(CACHE.glob(f"{kind}-{'?' * 12}"), key=os.path.getmtime)[:-PACKAGES_KEPT]:
        if str(old) not in Path("/proc/mounts").read_text():
            shutil.rmtree(old, ignore_errors=True)
    return layers
