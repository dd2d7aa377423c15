"""Lets guests open the disk service's socket, which libvirt's AppArmor profile leaves out."""

from __future__ import annotations

from importlib.resources import files
from pathlib import Path

_PLACE = Path("/etc/apparmor.d")
_PROFILE = "abstractions/libvirt-qemu"
_OURS = f"{_PROFILE}.d"


def has_guest_rules(place: Path = _PLACE) -> bool:
    """Whether libvirt's AppArmor profile for guests, if there is one, has our rules."""
    profile, added = place / _PROFILE, place / "local" / _PROFILE
    if not profile.exists():
        return True
    included = any(_OURS in file.read_text() for file in (profile, added) if file.exists())
    return included and (place / _OURS / "luc").exists()


def install_guest_rules(place: Path = _PLACE) -> None:
    """Include our rules in libvirt's AppArmor profile for guests, if that profile exists."""
    profile, added = place / _PROFILE, place / "local" / _PROFILE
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
