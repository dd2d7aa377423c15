"""A domain's maximum size and its limits, both in its XML and changed while it runs. Calls block.

Memory is added as DIMMs, not by a balloon, which a guest without the driver would ignore. Source:
https://libvirt.org/formatdomain.html
"""

from __future__ import annotations

from pathlib import Path
from typing import Any
from xml.etree import ElementTree
from xml.etree.ElementTree import Element, SubElement

from lucos.common.errors import Refused
from lucos.hypervisors.libvirt.connection import libvirt
from lucos.model import VmSpec
from lucos.model.vm.limits import MEMORY_STEP_MIB, NO_LIMITS, USUAL_SHARES, Limits

_PERIOD_US = 100_000
_SLOTS_MAX = 32
_DISKS = "devices/disk[@device='disk']"


def sized(xml: str, spec: VmSpec) -> str:
    """Add the VM's maximum CPUs and memory, and its limits, to a domain's XML."""
    if not (spec.cpu_max or spec.memory_max_mib or spec.limits != NO_LIMITS):
        return xml
    domain = ElementTree.fromstring(xml)
    cpus = max(spec.cpu, spec.cpu_max)
    _part(domain, "vcpu").set("current", str(spec.cpu))
    _part(domain, "vcpu").text = str(cpus)
    if (steps := (spec.memory_max_mib - spec.memory_mib) // MEMORY_STEP_MIB) > 0:
        slots = str(min(steps, _SLOTS_MAX))
        SubElement(domain, "maxMemory", slots=slots, unit="MiB").text = str(spec.memory_max_mib)
        numa = SubElement(_part(domain, "cpu"), "numa")
        SubElement(numa, "cell", id="0", cpus=f"0-{cpus - 1}", memory=str(spec.memory_mib), unit="MiB")
    for name, value in _cpu_changes(NO_LIMITS, spec.limits).items():
        SubElement(_part(domain, "cputune"), name.removeprefix("cpu_")).text = str(value)
    for disk in domain.iterfind(_DISKS):
        for name, value in _disk_limits(spec.limits).items():
            if value:
                SubElement(_part(disk, "iotune"), name).text = str(value)
    return ElementTree.tostring(domain, "unicode")


def add_cpus(domain: Any, cpu: int) -> None:
    # QEMU aborts when a new emulated CPU finds its cache of translated code full (tcg/region.c).
    if ElementTree.fromstring(domain.XMLDesc()).get("type") != "kvm":
        raise Refused(f"{domain.name()} is emulated, so it gets more CPUs only when it starts")
    domain.setVcpusFlags(cpu, libvirt().VIR_DOMAIN_AFFECT_LIVE)


def add_memory(domain: Any, memory_mib: int) -> None:
    """Hot-plug memory until the domain has `memory_mib`."""
    if (more_mib := memory_mib - domain.maxMemory() // 1024) > 0:
        target = f"<target><size unit='MiB'>{more_mib}</size><node>0</node></target>"
        domain.attachDeviceFlags(f"<memory model='dimm'>{target}</memory>", libvirt().VIR_DOMAIN_AFFECT_LIVE)


def limit(domain: Any, was: Limits, now: Limits) -> None:
    """Change the CPU and disk limits. The disk limits also apply to newly attached disks."""
    live = libvirt().VIR_DOMAIN_AFFECT_LIVE
    if changes := _cpu_changes(was, now):
        try:
            domain.setSchedulerParametersFlags(changes, live)
        except libvirt().libvirtError as error:
            why = f"its host cannot limit CPU ({error.get_error_message()})"
            raise Refused(f"{why}; take cpu_pct and cpu_shares out of limits") from None
    if any((*_disk_limits(was).values(), *_disk_limits(now).values())):
        for target in ElementTree.fromstring(domain.XMLDesc()).iterfind(f"{_DISKS}/target"):
            domain.setBlockIoTune(target.get("dev"), _disk_limits(now), live)


def _cpu_changes(was: Limits, now: Limits) -> dict[str, int]:
    """Only the CPU parameters that change: libvirt refuses all of them on a host without cgroups."""
    changes = {}
    if now.cpu_pct != was.cpu_pct:
        changes = {"global_period": _PERIOD_US, "global_quota": now.cpu_pct * _PERIOD_US // 100 or -1}
    if now.cpu_shares != was.cpu_shares:
        # libvirt passes the number on, and the two versions of control groups have different defaults.
        usual = 100 if Path("/sys/fs/cgroup/cgroup.controllers").exists() else 1024
        changes["cpu_shares"] = now.cpu_shares * usual // USUAL_SHARES
    return changes


def _disk_limits(limits: Limits) -> dict[str, int]:
    return {"total_iops_sec": limits.disk_iops, "total_bytes_sec": limits.disk_mibps << 20}


def _part(parent: Element, name: str) -> Element:
    found = parent.find(name)
    return SubElement(parent, name) if found is None else found
