"""Guests that AppArmor confines may use their disks, with each libvirt of Debian."""

from __future__ import annotations

from pathlib import Path

import pytest

from lucos.hypervisors.libvirt.apparmor import install_guest_rules

INCLUDE = "  include if exists <abstractions/libvirt-qemu.d>\n"


@pytest.mark.parametrize(("profile", "added"), [(INCLUDE, ""), ("  /dev/net/tun rw,\n", INCLUDE)])
def test_rules_are_included_once(tmp_path: Path, profile: str, added: str) -> None:
    install_guest_rules(tmp_path)  # no AppArmor
    assert not [*tmp_path.iterdir()]
    (tmp_path / "abstractions").mkdir()
    (tmp_path / "abstractions/libvirt-qemu").write_text(profile)
    own = tmp_path / "local/abstractions/libvirt-qemu"
    own.parent.mkdir(parents=True)
    own.write_text("# mine\n")
    for _ in range(2):
        install_guest_rules(tmp_path)
        assert "/luc/disks.sock rw," in (tmp_path / "abstractions/libvirt-qemu.d/luc").read_text()
        assert own.read_text() == f"# mine\n{added}"
