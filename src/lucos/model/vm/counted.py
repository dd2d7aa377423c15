"""Counted resources: named units of a host, such as devices, that belong to one VM at a time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import Annotated

import msgspec

from lucos.model.vm.tuning import CORES, PAGE_MIB, THREADS, pages_resource

Counts = Mapping[str, int]
"""The number of units, by resource. An absent resource has none."""
NO_COUNTS: Counts = MappingProxyType({})

DEVICE = "device:"
DeviceClass = Annotated[
    str,
    msgspec.Meta(
        pattern=r"^[a-z][a-z0-9-]{0,31}\Z",
        description="1 to 32 of a-z, digits and -, beginning with a letter",
        examples=["a100"],
    ),
]
DeviceCount = Annotated[int, msgspec.Meta(ge=1, le=64)]
Devices = Annotated[tuple[tuple[DeviceClass, DeviceCount], ...], msgspec.Meta(min_length=1, max_length=16)]
"""Device classes with their counts, sorted."""
DeviceTable = Annotated[
    dict[DeviceClass, Annotated[int, msgspec.Meta(ge=0, le=10**6)]], msgspec.Meta(max_length=64)
]
"""Counts by class in a request, where 0 removes a class."""

UNITS: dict[str, tuple[str, str]] = {
    CORES: ("dedicated core", "dedicated cores"),
    THREADS: ("dedicated CPU thread", "dedicated CPU threads"),
    **{pages_resource(size): (f"huge page of {size}", f"huge pages of {size}") for size in PAGE_MIB},
}
"""The singular and the plural of each resource that is not a device class."""


def device_resource(device_class: str) -> str:
    return DEVICE + device_class


def has_devices(vm: str, action: str) -> str:
    """The refusal of an action that saves memory: no hypervisor can save the state of a host's device."""
    return f"{vm} has host devices, so it cannot {action}"


def devices_text(devices: Iterable[tuple[str, int]]) -> str:
    return ", ".join(f"{name}={count}" for name, count in devices)


def is_counted(resource: str) -> bool:
    return resource.startswith(DEVICE) or resource in UNITS


def count_text(count: float, resource: str) -> str:
    """Such as `2 a100 devices`."""
    name = resource.removeprefix(DEVICE)
    one, many = UNITS.get(resource, (f"{name} device", f"{name} devices"))
    return f"{count:.10g} {one if count == 1 else many}"


def total(counts: Iterable[Counts]) -> Counter[str]:
    found = Counter[str]()
    for each in filter(None, counts):
        found.update(each)
    return found


def shortage(needed: Counts, offered: Counts, used: Counts = NO_COUNTS) -> str:
    """The first need that does not fit, such as `2 a100 devices (1 of 4 free)`; "" if all fit."""
    for resource, count in needed.items():
        has = offered.get(resource, 0)
        if count > (free := max(has - used.get(resource, 0), 0)):
            left = f"{free} of {has} free" if free < has else f"it has {has or 'none'}"
            return f"{count_text(count, resource)} ({left})"
    return ""
