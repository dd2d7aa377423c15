"""Gives VMs their NUMA nodes and dedicated cores, and keeps the other VMs off these cores. Calls block.

The running domains are the only record. Nodes are chosen before QEMU allocates memory, and vCPUs are pinned
once the VM runs here. Other threads only get an affinity, so the XML of ordinary VMs stays valid on any host.
"""

from __future__ import annotations

import logging
import os
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Lock
from typing import Any

from lucos.common.errors import Refused
from lucos.hypervisors.common.counters import VCPU_THREAD
from lucos.hypervisors.common.machines import Reading
from lucos.hypervisors.libvirt.connection import libvirt
from lucos.hypervisors.libvirt.metadata import Specs
from lucos.hypervisors.libvirt.qemu_processes import Processes
from lucos.hypervisors.libvirt.statistics import state_of
from lucos.hypervisors.libvirt.xml.domain import spec_of_domain
from lucos.hypervisors.libvirt.xml.numa import binding_of, host_nodes, numbers, on_nodes, pci_addresses
from lucos.hypervisors.settings import HypervisorSettings
from lucos.model import VmSpec
from lucos.model.numa import Allocator, Binding, NumaNode, dedicable
from lucos.model.vm.counted import total
from lucos.model.vm.tuning import CORES, PAGE_MIB, THREADS, pages_resource, pool_folder

log = logging.getLogger(__name__)

_REPEAT_S = 10.0
"""Affinities are set again after this time: hot-plugging adds threads, and a changed cgroup resets them."""


class Pinning:
    def __init__(self, settings: HypervisorSettings, raw: Any, specs: Specs, processes: Processes) -> None:
        self._settings, self._raw, self._specs, self._processes = settings, raw, specs, processes
        self._lock = Lock()
        self._starting: dict[str, Binding] = {}
        self._known: dict[int, Binding] = {}  # by libvirt's id, which is new at each start
        self._confined = settings.guard.with_name("confined")  # exists while VMs have our affinities
        self._seen: object = None
        self._due_s = 0.0
        self._pools, self._node_pools = list[int](), dict[Path, str]()
        self._refresh_topology()

    def _refresh_topology(self) -> None:
        """Read the nodes again if their huge pages have changed."""
        pools, node_pools = [_pool(size, "nr") for size in PAGE_MIB], _node_pools()
        if (pools, node_pools) == (self._pools, self._node_pools):
            return
        self._whole, offered = host_nodes(self._raw.getCapabilities()), []
        for node in self._whole:
            cores = dedicable(node.cores, self._settings.shared_cores_pct)
            shared_cpus = sum(map(len, node.cores)) - sum(map(len, cores))
            offered.append(NumaNode(node.number, cores, node.memory_mib, shared_cpus))
        self._offered = self._free = tuple(offered)
        self._pools, self._node_pools, self._seen = pools, node_pools, None

    def follow(self, reading: Reading) -> Reading:
        """React to the VMs that came or went, and add the host's cores and huge pages to the reading."""
        self._poll({(vm.spec.id, vm.state, vm.incoming) for vm in reading.vms})
        counted = {**(reading.counted or {}), **self._counted()}
        return reading._replace(counted=counted, numa=self._free)

    def _counted(self) -> dict[str, int]:
        """The cores and huge pages for the cluster's VMs. Pages that other programs use are left out."""
        cores = [core for node in self._offered for core in node.cores]
        found = {CORES: len(cores), THREADS: sum(map(len, cores))}
        for size, pages in zip(PAGE_MIB, self._pools, strict=True):
            if pages:
                free = _pool(size, "free") - _pool(size, "resv")
                ours = total(spec.counted for _, spec in self._domains())[pages_resource(size)]
                found[pages_resource(size)] = min(pages, free + ours)
        return found

    @contextmanager
    def placed(self, xml: str) -> Iterator[str | None]:
        """The XML with this host's choice of nodes; None: unchanged. Start the domain inside the block."""
        spec = spec_of_domain(xml)
        if spec is None or not spec.hardware.tuning:
            yield None
            return
        near = [
            int(_read(f"/sys/bus/pci/devices/{address}/numa_node") or -1) for address in pci_addresses(xml)
        ]
        with self._lock:
            self._refresh_topology()
            allocator = Allocator(self._offered)
            allocator.take_all(self._bindings(self._domains()))
            binding = allocator.take(Binding(spec), near)
            if spec.hardware.dedicated_cores and not binding.cpus:
                why = f"{self._settings.node} has too few free cores to dedicate to {spec.id}"
                raise Refused(why, hint="stop a VM with dedicated_cores, or use another host")
            self._starting[spec.id] = binding
        try:
            yield on_nodes(xml, binding.nodes if len(self._whole) > 1 else ())
        finally:
            with self._lock, suppress(libvirt().libvirtError):  # `follow` repeats it
                del self._starting[spec.id]
                self._apply()

    def _poll(self, vms: object) -> None:
        if not self._lock.acquire(blocking=False):
            return
        try:
            self._refresh_topology()
            if vms != self._seen or time.monotonic() >= self._due_s:
                self._seen, self._due_s = vms, time.monotonic() + _REPEAT_S
                self._apply()
        finally:
            self._lock.release()

    def _domains(self) -> list[tuple[Any, VmSpec]]:
        found = ((domain, self._specs.of(domain)) for domain in self._raw.listAllDomains())
        return [(domain, spec) for domain, spec in found if spec and not spec.adopted]

    def _bindings(self, domains: list[tuple[Any, VmSpec]]) -> dict[str, Binding]:
        """What the VMs have. Some versions of libvirt block a request for the XML of a busy domain."""
        known, self._known, found = self._known, {}, {}
        for domain, spec in domains:
            if spec.hardware.tuning:
                binding = known.get(domain.ID())
                with suppress(libvirt().libvirtError):  # it has ended
                    if binding is None and spec.id not in self._starting and _runs(domain):
                        binding = binding_of(domain.XMLDesc(), spec)
                if binding:
                    self._known[domain.ID()] = binding
                found[spec.id] = binding or Binding(spec)
        return found | self._starting

    def _apply(self) -> None:
        domains, allocator = self._domains(), Allocator(self._offered)
        had = self._bindings(domains)
        bindings = allocator.take_all(had)
        pinned = {cpu for binding in bindings.values() for cpu in binding.cpus}
        taken = {cpu for it in self._whole for core in it.cores if pinned.intersection(core) for cpu in core}
        self._free = allocator.free
        for domain, spec in domains:
            if domain.ID() in self._known and had[spec.id] != bindings[spec.id]:
                self._pin(domain, bindings[spec.id])
        # A libvirtd with another root may have its own PID namespace.
        if self._settings.root != Path("/") or not (bindings or self._confined.exists()):
            return
        with suppress(OSError):
            self._confined.touch()
        taken.update(numbers(_read("/sys/devices/system/cpu/isolated")))  # the kernel balances no load there
        shared = {it.number: {cpu for core in it.cores for cpu in core} - taken for it in self._whole}
        for domain, spec in domains:
            _confine(self._processes.pid(domain), bindings.get(spec.id, Binding(spec)), shared)
        if not bindings:
            self._confined.unlink(missing_ok=True)

    def _pin(self, domain: Any, binding: Binding) -> None:
        lv = libvirt()
        try:
            for vcpu, cpu in enumerate(binding.cpus):
                domain.pinVcpuFlags(vcpu, (*[False] * cpu, True), lv.VIR_DOMAIN_AFFECT_LIVE)
            self._known[domain.ID()] = binding
        except lv.libvirtError as error:
            log.warning("the vCPUs of %s are not pinned yet: %s", binding.spec.id, error)


def _runs(domain: Any) -> bool:
    state, incoming = state_of(*domain.state())
    return state is not None and not incoming


def _confine(pid: int, binding: Binding, shared: dict[int, set[int]]) -> None:
    """Set the affinity of each thread of a QEMU. `shared` has the CPUs of each node that nobody owns."""
    anywhere = set[int]().union(*shared.values())
    cells = [shared.get(node) or anywhere for node in binding.nodes] or [anywhere]
    with suppress(OSError):  # QEMU has not started, or has ended
        for task in Path(f"/proc/{pid}/task").iterdir():
            with suppress(OSError):
                cpus = set[int]().union(*cells)
                if binding.nodes and (name := re.match(rf"{VCPU_THREAD}(\d+)", (task / "comm").read_text())):
                    vcpu = int(name[1])
                    cpus = (
                        {binding.cpus[vcpu]} if binding.cpus else cells[vcpu * len(cells) // binding.spec.cpu]
                    )
                os.sched_setaffinity(int(task.name), cpus)


def _pool(size: str, counter: str) -> int:
    return int(_read(f"{pool_folder(size)}/{counter}_hugepages") or 0)


def _node_pools() -> dict[Path, str]:
    """Pages can move between nodes while their total stays the same."""
    files = Path("/sys/devices/system/node").glob("node*/hugepages/*/nr_hugepages")
    return {file: _read(str(file)) for file in files}


def _read(name: str) -> str:
    try:
        return Path(name).read_text()
    except FileNotFoundError:
        return ""
