"""What an imported VM boots from, and how that differs from the original."""

from __future__ import annotations

from collections.abc import Sequence

from lucos.importers.machine import CD, DISK, NETWORK, OTHER, Card, Disk, Machine


def network_boot(machine: Machine, on_lan: Sequence[bool], changed: list[str], left_out: list[str]) -> str:
    """The value of `network_boot`, or "". `on_lan` says for each NIC whether it has a LAN now."""
    has_system = machine.system_disk is not None
    order = machine.boot or [DISK, *[NETWORK] * (not has_system)]
    kinds = [DISK if isinstance(e, Disk) else NETWORK if isinstance(e, Card) else e for e in order]
    before = kinds[: kinds.index(DISK)] if DISK in kinds else kinds
    if has_system and DISK not in kinds:
        changed.append("its disk was not in its boot order, and now is")
    if has_system and CD in before and any(machine.cds):
        changed.append("it booted from its CD first, which it no longer has")
    if OTHER in before:
        changed.append("it booted first from a device that it no longer has")
    if sum(isinstance(each, Disk) for each in order) > 1:
        changed.append("its boot order had several disks, and now has only the first")
    if NETWORK not in kinds or not machine.cards:
        return ""
    if has_system and NETWORK not in before:  # as nearly every VM of Proxmox VE, by default
        left_out.append('booting from the network if its disk has no system (network_boot = "last")')
        return ""
    asked = [each for each in order if isinstance(each, Card)]
    asked = machine.cards if NETWORK in order else asked
    now = [nic for nic, plugged in zip(machine.cards, on_lan, strict=True) if plugged]
    if not now:
        changed.append("it boots from the network only when a NIC is on a LAN (see --lan)")
    elif now != [nic for nic in asked if nic.connected]:
        was, tried = (", ".join(str(machine.cards.index(nic) + 1) for nic in each) for each in (asked, now))
        changed.append(f"the NICs in its boot order were {was}, and are now {tried}")
    return "first" if NETWORK in before else "last"
