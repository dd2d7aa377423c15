"""What is checked of a package before a host is touched, and the version that a package gets."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from itertools import pairwise
from pathlib import Path

import pytest

from lucos import __version__
from lucos.cluster.upgrade.package import incompatibility, latest_package, read_package
from lucos.common.errors import InputError
from lucos.common.releases import PREVIOUS_RELEASE, is_before

ROOT = Path(__file__).parents[3]


def built(folder: Path, name: str = "luc", program: str = "opt/luc/bin/luc", day: str = "20270101") -> Path:
    root = folder / "root"
    for path in (root / "DEBIAN/control", root / program):
        path.parent.mkdir(mode=0o755, parents=True)
    (root / program).write_bytes(os.urandom(100_000))
    control = f"Package: {name}\nVersion: 0.1.0+{day}\nArchitecture: amd64\nMaintainer: x\nDescription: x\n"
    (root / "DEBIAN/control").write_text(f"{control}Upgrades-From: 0.0.9\n")
    subprocess.run(["dpkg-deb", "-Zgzip", "--build", root, folder / "a.deb"], check=True, capture_output=True)
    return folder / "a.deb"


def test_a_host_takes_the_package_unless_it_is_older_or_for_other_processors(tmp_path: Path) -> None:
    package = read_package(built(tmp_path))
    assert package.previous == "0.0.9"
    assert not incompatibility(package, "h2", "amd64", "0.1.0", "", package.version)
    assert incompatibility(package, "h2", "arm64") == "the package is for amd64, and h2 is arm64"
    assert "h2 has 0.1.0+20270102: a host cannot go back" in incompatibility(
        package, "h2", "", "0.1.0+20270102"
    )


def test_a_rolling_upgrade_starts_from_the_last_release_of_the_changelog() -> None:
    released = re.findall(r"(?m)^\| (\d\S+) \|", (ROOT / "CHANGELOG.md").read_text())
    assert next(it for it in released if is_before(it, __version__)) == PREVIOUS_RELEASE


@pytest.mark.parametrize(
    ("arguments", "running", "others", "refused"),
    [
        ("upgrade 0.4.0+1", True, "0.4.0+1 0.5.0+1", False),
        ("upgrade 0.4.0+1", True, "0.4.0+1 0.1.0+1", True),
        ("upgrade 0.1.0+1", True, "", True),
        ("install 0.1.0", True, "", True),
        ("upgrade 0.1.0+1", False, "", False),
        ("install", False, "", False),
    ],
)
def test_the_package_skips_a_release_only_offline(
    tmp_path: Path, arguments: str, running: bool, others: str, refused: bool
) -> None:
    (tmp_path / "bin").mkdir()
    for name, line in {
        "systemctl": "true" if running else "false",
        "python": f"echo {others}; false",
    }.items():
        (tmp_path / "bin" / name).write_text(f"#!/bin/sh\n{line}\n")
        (tmp_path / "bin" / name).chmod(0o755)
    script = (ROOT / "packaging/debian/preinst").read_text().replace("@PREVIOUS@", "0.4.0")
    command = ["sh", "-c", re.sub(r"/opt/luc/|/run/", f"{tmp_path}/", script), "preinst", *arguments.split()]
    path = {"PATH": f"{tmp_path}/bin:{os.environ['PATH']}"}
    done = subprocess.run(command, env=path, capture_output=True, text=True, check=False)
    assert done.returncode == refused
    assert ("each release up to 0.4.0" in done.stderr and "upgrade offline" in done.stderr) is refused


def test_of_several_packages_the_latest_counts(tmp_path: Path) -> None:
    paths = [built(tmp_path / day, day=day) for day in ("9", "11", "10")]
    assert latest_package(paths).version == "0.1.0+11"


def test_other_files_are_refused_with_the_cause(tmp_path: Path) -> None:
    (tmp_path / "page.deb").write_text("<html>Not found</html>")
    (tmp_path / "half.deb").write_bytes(built(tmp_path).read_bytes()[:50_000])
    for path, said in (
        (tmp_path / "none.deb", "No such file"),
        (tmp_path, "Is a directory"),
        (tmp_path / "page.deb", "is no Debian package"),
        (tmp_path / "half.deb", "is damaged"),
        (built(tmp_path / "other", name="vim"), "is the package vim"),
        (built(tmp_path / "namesake", program="usr/games/luc"), "is not LUC OS"),
    ):
        with pytest.raises(InputError, match=said):
            read_package(path)


def test_the_version_grows_with_each_commit_and_needs_no_history(tmp_path: Path) -> None:
    tree = tmp_path / "tree"
    for name in ("scripts", "src/lucos", "packaging"):
        (tree / name).mkdir(parents=True)
    for name in (".gitattributes", "src/lucos/__init__.py"):
        shutil.copy(ROOT / name, tree / name)
    # This checkout may be an archive, in which the script is filled in.
    lines = (ROOT / "scripts/package-version.sh").read_text().splitlines(True)
    script = "".join(
        "archived='$Format:%ct %H$'\n" if line.startswith("archived=") else line for line in lines
    )
    (tree / "scripts/package-version.sh").write_text(script)

    def sh(command: str, second: int = 0) -> str:
        who = {f"GIT_{a}_{b}": "a@b" for a in ("AUTHOR", "COMMITTER") for b in ("NAME", "EMAIL")}
        when = {"GIT_COMMITTER_DATE": f"2027-01-02T03:04:0{second}Z", "PATH": os.environ["PATH"]}
        return subprocess.check_output(["bash", "-ec", command], cwd=tree, env=who | when, text=True).strip()

    version, commit = "bash scripts/package-version.sh", "git add -A; git commit -q --allow-empty -m x"
    sh("git init -q -b main")
    versions = ["0.1.0", *(sh(f"{commit}; {version}", second) for second in (1, 1, 1, 2))]
    assert versions[-1].startswith(f"{__version__}+20270102.030402.0.g")
    assert sh(f'git clone -q --depth 1 "file://$PWD" ../shallow; cd ../shallow; {version}') == versions[-1]
    assert sh(f"git archive --prefix=a/ HEAD | tar -x -C ..; cd ../a; {version}") == versions[-1]
    versions += [sh(f"touch src/lucos/new.py; {version}"), sh(f"{commit}; {version}", 3)]
    for before, after in pairwise(versions):
        sh(f"dpkg --compare-versions {before} lt {after}")
