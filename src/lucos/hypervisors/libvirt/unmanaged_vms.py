"""Samples the libvirt VMs that LUC OS does not manage. They are only read, never changed."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Any, NamedTuple
from xml.etree import ElementTree

from lucos.actors.ports import VmSample
from lucos.hypervisors.libvirt.connection import libvirt
from lucos.hypervisors.libvirt.qemu_processes import Processes
from lucos.hypervisors.libvirt.statistics import state_of
from lucos.model import Adopted, VmSpec, VmState


class _Facts(NamedTuple):
    """Facts cached from a domain's XML, which is too long to read each second."""

    on_huge_pages: bool
    stays: str


class OtherVms:
    """Uses only libvirt calls that return at once, whatever the guest does."""

    def __init__(self, processes: Processes) -> None:
        self._processes = processes
        self._facts: dict[str, _Facts] = {}  # by UUID

    def samples(self, domains: Iterable[Any]) -> tuple[VmSample, ...]:
        """Sample the domains. Skip those that have disappeared."""
        found = []
        for domain in domains:
            with suppress(libvirt().libvirtError):
                found.append(self._sample(domain))
        return tuple(found)

    def _sample(self, domain: Any) -> VmSample:
        number, _, memory_kib, cpus, cpu_time_ns = domain.info()
        name, memory_mib, facts = domain.name(), memory_kib // 1024, self._facts_of(domain)
        spec = VmSpec(name, "", "", cpus, memory_mib, adopted=Adopted(name, facts.stays))
        if not domain.isActive():
            self.forget(domain.UUIDString())  # its XML may differ at its next start
            return VmSample(spec, VmState.READY)
        state, _ = state_of(number)
        # Huge pages are already counted as reserved.
        used_mib = 0.0 if facts.on_huge_pages else float(memory_mib)
        run_delay_s = self._processes.run_delay_s(domain)
        return VmSample(spec, state or VmState.RUNNING, cpu_time_ns / 1e9, run_delay_s, used_mib)

    def on_huge_pages_mib(self, domain: Any) -> float:
        """The huge pages of an adopted VM, in MiB. They count as its memory, not as reserved."""
        return domain.info()[2] / 1024 if self._facts_of(domain).on_huge_pages else 0.0

    def _facts_of(self, domain: Any) -> _Facts:
        uuid = domain.UUIDString()
        if uuid not in self._facts:
            xml = ElementTree.fromstring(domain.XMLDesc())
            self._facts[uuid] = _Facts(xml.find("memoryBacking/hugepages") is not None, why_it_stays(xml))
        return self._facts[uuid]

    def forget(self, uuid: str) -> None:
        """Drop the cached data of a domain that is off."""
        self._facts.pop(uuid, None)
        self._processes.forget(uuid)


def why_it_stays(xml: ElementTree.Element) -> str:
    """A text for users: why a domain cannot leave its host."""
    for disk in xml.iterfind("devices/disk"):
        source = disk.find("source")
        if source is not None and disk.get("type") != "network":
            where = next((source.get(key) for key in ("file", "dev", "dir", "volume") if source.get(key)), "")
            return f"its disk {where} is there"
    if xml.find("devices/hostdev") is not None:
        return "it uses a device of that host"
    return "its disks and networks are libvirt's, which we do not set up on other hosts"
