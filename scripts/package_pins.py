"""Prints the pins that the Debian package holds for one Python: `package_pins.py 3.11`.

pip cannot resolve them: it evaluates markers for its own Python, also with `--python-version`.
"""

from __future__ import annotations

import sys
import tomllib
from collections.abc import Iterable
from importlib.metadata import requires
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).resolve().parents[1]
EXTRAS = ("s3", "compression", "fuse")
# pbr uses setuptools only in builds. virt-firmware uses crypt_r, which has no wheel, only in its test tools.
UNUSED = {"setuptools", "crypt-r"}


def applying(lines: Iterable[str], python: str) -> dict[str, Requirement]:
    environment = {"python_version": python, "python_full_version": f"{python}.0", "extra": ""}
    parsed = map(Requirement, lines)
    return {
        canonicalize_name(it.name): it for it in parsed if not it.marker or it.marker.evaluate(environment)
    }


def pins(python: str) -> list[str]:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = (line for extra in EXTRAS for line in project["optional-dependencies"][extra])
    waiting, found = {*applying([*project["dependencies"], *extras], python)}, set[str]()
    while waiting:
        found.add(name := waiting.pop())
        waiting |= applying(requires(name) or (), python).keys() - found - UNUSED
    pinned = applying((ROOT / "constraints.txt").read_text().splitlines(), python)
    return [f"{name}{pinned[name].specifier}" for name in sorted(found)]


if __name__ == "__main__":
    print(*pins(sys.argv[1]), sep="\n")
