"""Templates: images whose metadata has the hardware and size of the VM that they were made from."""

from __future__ import annotations

import re
from collections.abc import Mapping
from hashlib import sha256

import msgspec
from msgspec.structs import replace

from lucos.model.entities import VmSpec
from lucos.model.safe_strings import VmId
from lucos.model.vm.fields import Cpu, MemoryMib
from lucos.model.vm.hardware import TUNING, Hardware

TEMPLATE, _ID = "template", "template_id"
_NOTE = re.compile(r"template of (\S+) \(([0-9a-f]{8})\)")
# Their cloud images name the default account after the distribution.
_DISTRIBUTION = re.compile(r"(?<![a-z])(debian|ubuntu|fedora|rocky|almalinux|alpine)(?![a-z])")


class Template(msgspec.Struct, frozen=True):
    """The defaults that an image takes from `vm`, whose cloud-init instance is `instance_id`."""

    vm: VmId
    instance_id: str
    cpu: Cpu
    memory_mib: MemoryMib
    hardware: Hardware
    user: str = ""

    def about(self, of_disk: Mapping[str, str]) -> dict[str, str]:
        """The metadata to add to that of the VM's disk. A CPU topology would fit only some sizes."""
        of_vm = dict.fromkeys(("sockets", "threads", "network_boot", *TUNING))
        hardware = replace(self.hardware.settled(of_disk), **of_vm)
        if hardware.clock == "utc" and hardware.os != "windows" and "clock" not in of_disk:
            hardware = replace(hardware, clock=None)  # clients take this key for a sign of Windows
        values = replace(hardware, machine=self.hardware.machine).chosen() | {
            "cpu": self.cpu,
            "memory_mib": self.memory_mib,
        }
        origin = {TEMPLATE: self.vm, _ID: sha256(self.instance_id.encode()).hexdigest()[:8]}
        origin |= {"user": self.user} if self.user else {}
        return {key: str(value).lower() for key, value in values.items()} | origin


def version_note(about: Mapping[str, str]) -> str:
    """An image's metadata never changes, so each later version has its origin in its note."""
    return f"template of {about[TEMPLATE]} ({about[_ID]})"


def origin_in(note: str) -> dict[str, str]:
    return {TEMPLATE: found[1], _ID: found[2]} if (found := _NOTE.match(note)) else {}


def account_of(vm: VmSpec) -> str:
    """The account that has the VM's ssh keys; "" if unknown. Cloud images refuse root."""
    if vm.cloud_init and vm.cloud_init.user:
        return vm.cloud_init.user
    found = _DISTRIBUTION.search(vm.image.lower())
    return found[1] if found else ""


def template_of(vm: VmSpec) -> Template:
    return Template(vm.id, vm.cloud_instance_id, vm.cpu, vm.memory_mib, vm.hardware, account_of(vm))


def with_own_identity(vm: VmSpec, about: Mapping[str, str]) -> VmSpec:
    """A VM from a template is a new instance, even if it has the name of the template's VM."""
    if not vm.cloud_init or _ID not in about:
        return vm
    identity = vm.cloud_init.identity or f"{vm.id}.{about[_ID]}"
    return replace(vm, cloud_init=replace(vm.cloud_init, identity=identity, copied=True))
