"""Opens a domain's graphical console. QEMU has no VNC port: libvirt hands it one end of a socket pair."""

from __future__ import annotations

import socket
from xml.etree import ElementTree

from lucos.common.errors import Refused
from lucos.hypervisors.libvirt.connection import libvirt
from lucos.hypervisors.libvirt.domains import Domains
from lucos.hypervisors.libvirt.qemu_processes import Processes
from lucos.hypervisors.settings import HypervisorSettings
from lucos.model import VmState


def open_screen(domains: Domains, vm: str, settings: HypervisorSettings) -> socket.socket:
    """A connection to the VM's VNC server; the call blocks."""
    if domains.state(vm) is VmState.SLEEPING:
        raise Refused(f"{vm} is suspended", hint="resume its VE with luc resume")
    domain = domains.find(vm)
    if Processes(settings).is_frozen(domain):
        raise Refused(f"{vm} is frozen: its host has no lease", hint="luc doctor says more")
    kinds = [
        each.get("type") for each in ElementTree.fromstring(domain.XMLDesc()).iterfind("devices/graphics")
    ]
    if "vnc" not in kinds:
        adopted = domains.spec_of(vm).adopted
        hint = (
            "virt-viewer shows other kinds" if adopted else f"it gets one with luc stop {vm}; luc start {vm}"
        )
        raise Refused(f"{vm} has no VNC screen", hint=hint)
    fd = domain.openGraphicsFD(kinds.index("vnc"), libvirt().VIR_DOMAIN_OPEN_GRAPHICS_SKIPAUTH)
    return socket.socket(fileno=fd)
