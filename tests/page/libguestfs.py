"""Lends Debian's libguestfs to the agents of a lab."""

from __future__ import annotations

from pathlib import Path

from guests.debian_disk import tree


def libguestfs_environment(folder: Path) -> dict[str, str]:
    """The virtual environment hides Debian's Python modules, and a container has no kernel to boot."""
    for module in Path("/usr/lib/python3/dist-packages").glob("*guestfs*"):
        (folder / module.name).symlink_to(module)
    Path("/lib/modules").mkdir(exist_ok=True)  # supermin fails without it
    (modules,) = (tree() / "lib/modules").iterdir()
    return {
        "PYTHONPATH": str(folder),
        "SUPERMIN_KERNEL": str(tree() / f"boot/vmlinuz-{modules.name}"),
        "SUPERMIN_MODULES": str(modules),
    }
