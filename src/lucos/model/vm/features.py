"""Optional hypervisor features that a VM needs, named as error messages show them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from msgspec import UNSET

from lucos.model.entities import VmSpec
from lucos.model.platform import BARE_METAL, Platform
from lucos.model.vm.hardware import Hardware
from lucos.model.vm.limits import hypervisors_limits

MIGRATION = "live migration"
FENCING = "fencing for automatic restarts"
_USUAL = Hardware().settled().chosen()


def hardware_feature(name: str, value: str | int) -> str:
    return f"{name} = {str(value).lower()}"


def unusual(hardware: Mapping[str, str | int]) -> dict[str, str | int]:
    return {name: value for name, value in hardware.items() if value != _USUAL.get(name, False)}


def features_of(spec: VmSpec) -> Iterator[str]:
    of_image = {} if spec.image_hardware is UNSET else spec.image_hardware.chosen()
    yield from (hardware_feature(*each) for each in unusual(of_image | spec.hardware.chosen()).items())
    if spec.cdroms:
        yield "a CD drive"
    if spec.cpu_max > spec.cpu:
        yield "cpu_max"
    if spec.memory_max_mib > spec.memory_mib:
        yield "memory_max_mib"
    yield from (f"the limit {name}" for name in hypervisors_limits(spec.limits))


def lacked_feature(platform: Platform, spec: VmSpec, *, moves: bool = False) -> str:
    """The first feature that the VM needs and the host's hypervisor lacks; "" if there is none."""
    if platform.features is None:
        return ""
    if spec.leased and platform.accel == BARE_METAL:
        return FENCING
    needed = (*features_of(spec), *([MIGRATION] if moves else []))
    return next((feature for feature in needed if feature not in platform.features), "")
