"""Checks a .deb of LUC OS, and says how a host installs one."""

from __future__ import annotations

import hashlib
import shlex
from collections.abc import Iterable
from functools import partial, reduce
from pathlib import Path
from typing import NamedTuple

from lucos.common.child_processes import run_program
from lucos.common.errors import InputError, Refused
from lucos.common.releases import is_before, upgrade_paths

NAME = "luc"
UNIT = "luc-upgrade.service"
FOLDER = Path("/var/lib/luc/upgrade")
FILE, LOG = "luc.deb", "apt.log"
_APT_CACHE = "/var/cache/apt/archives"
_PROGRAM = "./opt/luc/bin/luc"
_BUILD = "make deb builds the package, as dist/luc_VERSION_amd64.deb"


class Package(NamedTuple):
    path: Path
    version: str
    architecture: str
    sha256: str
    previous: str = ""
    """The release from which a rolling upgrade to this package starts."""


def read_package(path: Path) -> Package:
    """Read a .deb's metadata. Raises `InputError` unless it is an intact package of LUC OS."""
    path = path.absolute()
    try:
        with path.open("rb") as file:
            sha256 = hashlib.file_digest(file, "sha256").hexdigest()
    except OSError as error:
        raise InputError(f"cannot read {path}: {error.strerror}", hint=_BUILD) from None
    head = run("dpkg-deb", "--showformat=${Package} ${Version} ${Architecture}", "--show", str(path))
    if head.returncode or len(fields := head.stdout.split()) != 3:
        raise InputError(f"{path} is no Debian package, or only the beginning of one", hint=_BUILD)
    name, version, architecture = fields
    if name != NAME:
        raise InputError(f"{path} is the package {name}, and not {NAME}", hint=_BUILD)
    files = run("dpkg-deb", "--contents", str(path))
    if files.returncode:
        raise InputError(f"{path} is damaged: {last_lines(files.stderr)}", hint="copy or build it again")
    if _PROGRAM not in files.stdout.split():
        raise InputError(f"{path} is not LUC OS: it lacks {_PROGRAM[1:]}", hint=_BUILD)
    previous = run("dpkg-deb", "--field", str(path), "Upgrades-From").stdout.strip()
    return Package(path, version, architecture, sha256, previous)


def latest_package(paths: Iterable[Path]) -> Package:
    """The newest of these packages. `./luc_*.deb` may also match those of earlier upgrades."""
    return reduce(lambda a, b: b if _is_later(b.version, a.version) else a, map(read_package, paths))


def _is_later(version: str, other: str) -> bool:
    return not run("dpkg", "--compare-versions", version, "gt", other).returncode


def incompatibility(package: Package, node: str, architecture: str, *versions: str) -> str:
    """Why a host with these versions cannot take the package; "" if it can. Empty values are unknown."""
    if architecture not in ("", package.architecture):
        return f"the package is for {package.architecture}, and {node} is {architecture}"
    for version in sorted({*versions} - {"", package.version}):
        if _is_later(version, package.version):
            return f"the package is luc {package.version}, and {node} has {version}: a host cannot go back"
    return ""


def refuse_skipped_release(package: Package, node: str, version: str) -> None:
    """Raise `Refused` if a host of `version` cannot run beside hosts that have the package."""
    if version and is_before(version, package.previous):
        why = (
            f"{node} runs luc {version}, and a rolling upgrade to this package starts from {package.previous}"
        )
        raise Refused(why, hint=upgrade_paths(package.previous))


def install_command(package: Package) -> list[str]:
    """The command that installs and then deletes the package, in a unit that outlives agent and login."""
    apt = (
        "apt-get install --yes --reinstall --no-remove --no-install-recommends "
        "-o DPkg::Lock::Timeout=600 -o Dpkg::Options::=--force-confold"
    )
    file = shlex.quote(str(package.path))
    cached = shlex.quote(f"{_APT_CACHE}/{NAME}_{package.version}_{package.architecture}.deb")
    steps = (
        f"exec >{shlex.quote(str(package.path.with_name(LOG)))} 2>&1",
        "dpkg --configure --pending --force-confold",  # apt refuses to run after an interrupted dpkg
        f"ln -sf {file} {cached}",  # else apt downloads this version again, if a source offers it
        f"{apt} {file} && rm -f {file} {cached}",
    )
    quietly = ("--setenv=DEBIAN_FRONTEND=noninteractive", "--setenv=NEEDRESTART_SUSPEND=1")
    return ["systemd-run", "--quiet", f"--unit={UNIT}", "--nice=10", *quietly, "sh", "-c", "; ".join(steps)]


def last_lines(text: str) -> str:
    return " ".join(" ".join(text.strip().splitlines()[-4:]).split())[-600:]


run = partial(run_program, check=False, install_hint="luc cluster upgrade is for hosts with Debian")
