"""Lets guests open the disk service's socket, which libvirt's AppArmor profile leaves out."""

from __future__ import annotations

from importlib.resources import files
from pathlib import Path

_OURS = "abstractions/libvirt-qemu.d"


def let_guests_in(place: Path = Path("/etc/apparmor.d")) -> None:
    """Include our rules in libvirt's AppArmor profile for guests, if that profile exists."""
    profile, added = place / "abstractions/libvirt-qemu", place / "local/abstractions/libvirt-qemu"
    if not profile.exists():
        return
    rules = place / _OURS / "luc"
    if not rules.exists():  # not installed by a package
        rules.parent.mkdir(exist_ok=True)
        rules.write_text((files("lucos.agent") / "units/luc.apparmor").read_text())
    # libvirt 9 includes only the administrator's local file, not this folder.
    known = added.read_text() if added.exists() else ""
    if _OURS not in profile.read_text() + known:
        added.parent.mkdir(parents=True, exist_ok=True)
        added.write_text(f"{known}  include if exists <{_OURS}>\n")
