"""Lends Debian's libguestfs to the agents of a lab."""

from __future__ import annotations

import sys
from pathlib import Path

from guests.debian_disk import tree

DEBIAN_MODULES = Path("/usr/lib/python3/dist-packages")


def _extension() -> bytes:
    """Debian builds it for its own Python. Python 3.13 has renamed one of the functions that it calls."""
    (built,) = DEBIAN_MODULES.glob("libguestfsmod.*.so")
    if sys.version_info < (3, 13):
        return built.read_bytes()
    return built.read_bytes().replace(b"_Py_IsFinalizing\0", b"Py_IsFinalizing\0\0")


def libguestfs_environment(folder: Path) -> dict[str, str]:
    """The virtual environment hides Debian's Python modules, and a container has no kernel to boot."""
    (folder / "guestfs.py").symlink_to(DEBIAN_MODULES / "guestfs.py")
    (folder / "libguestfsmod.so").write_bytes(_extension())
    Path("/lib/modules").mkdir(exist_ok=True)  # supermin fails without it
    (modules,) = (tree() / "lib/modules").iterdir()
    return {
        "PYTHONPATH": str(folder),
        "SUPERMIN_KERNEL": str(tree() / f"boot/vmlinuz-{modules.name}"),
        "SUPERMIN_MODULES": str(modules),
    }
