"""Huge pages, NUMA nodes and pinned vCPUs in libvirt's XML: https://libvirt.org/formatdomain.html"""

from __future__ import annotations

from collections.abc import Sequence
from xml.etree import ElementTree
from xml.etree.ElementTree import Element, SubElement

from lucos.model import VmSpec
from lucos.model.numa import ANY_NODE, PLAIN, Binding, NumaNode
from lucos.model.vm.tuning import PAGE_MIB, cell_sizes_mib


def with_memory_layout(xml: str, spec: VmSpec) -> str:
    """Add the huge pages and the guest's NUMA nodes, which are the same on every host."""
    if not spec.hardware.tuning:
        return xml
    domain = ElementTree.fromstring(xml)
    if size := spec.hardware.huge_pages:
        backing = SubElement(domain, "memoryBacking")
        SubElement(SubElement(backing, "hugepages"), "page", size=str(PAGE_MIB[size]), unit="MiB")
        SubElement(backing, "source", type="memfd")  # needs no hugetlbfs mount, but a rule in luc.apparmor
        SubElement(backing, "allocation", mode="immediate")
        # Another process could take a returned page, and QEMU would die of SIGBUS.
        del domain.findall("devices/memballoon")[0].attrib["freePageReporting"]
    if len(sizes_mib := cell_sizes_mib(spec.hardware, spec.memory_mib)) > 1:
        numa, vcpus = SubElement(domain.findall("cpu")[0], "numa"), spec.cpu // len(sizes_mib)
        for cell, size_mib in enumerate(sizes_mib):
            cpus = f"{cell * vcpus}-{(cell + 1) * vcpus - 1}"
            SubElement(numa, "cell", id=str(cell), cpus=cpus, memory=str(size_mib), unit="MiB")
    return ElementTree.tostring(domain, "unicode")


def on_nodes(xml: str, nodes: Sequence[int]) -> str:
    """Put the memory on these nodes, and drop the nodes and cores of an earlier run.

    With the mode `strict`, the kernel would kill a VM whose node is full while another node has memory.
    """
    domain = ElementTree.fromstring(xml)
    for parent in (domain, *domain.iterfind("cputune")):
        parent[:] = [child for child in parent if child.tag not in ("numatune", "vcpupin", "emulatorpin")]
    if bound := {cell: node for cell, node in enumerate(nodes) if node != ANY_NODE}:
        tune = SubElement(domain, "numatune")
        for cell, node in bound.items():
            tag, which = ("memnode", {"cellid": str(cell)}) if len(nodes) > 1 else ("memory", {})
            SubElement(tune, tag, which, mode="preferred", nodeset=str(node))
    return ElementTree.tostring(domain, "unicode")


def binding_of(xml: str, spec: VmSpec) -> Binding:
    domain = ElementTree.fromstring(xml)
    bound = {int(it.get("cellid", 0)): numbers(it.attrib["nodeset"]) for it in domain.iterfind("numatune/*")}
    nodes = tuple(bound.get(cell, [ANY_NODE])[0] for cell in range(spec.hardware.numa_nodes or 1))
    cpus = tuple(cpu for pin in domain.iterfind("cputune/vcpupin") for cpu in numbers(pin.attrib["cpuset"]))
    return Binding(spec, nodes, cpus if len(cpus) == spec.cpu else ())


def pci_addresses(xml: str) -> list[str]:
    """The host's PCI devices that the domain has."""
    found = ElementTree.fromstring(xml).iterfind("devices/hostdev[@type='pci']/source/address")
    parts = ([int(it.get(part, "0"), 0) for part in ("domain", "bus", "slot", "function")] for it in found)
    return ["{:04x}:{:02x}:{:02x}.{:x}".format(*address) for address in parts]


def host_nodes(capabilities: str) -> list[NumaNode]:
    """The host's NUMA nodes, with all their online cores."""
    return [_node(it) for it in ElementTree.fromstring(capabilities).iterfind("host/topology/cells/cell")]


def _node(cell: Element) -> NumaNode:
    cores = {numbers(cpu.attrib["siblings"]) for cpu in cell.iterfind("cpus/cpu[@siblings]")}
    huge = {
        size: mib * int(cell.findtext(f"pages[@size='{mib << 10}']", 0)) for size, mib in PAGE_MIB.items()
    }
    plain_mib = (int(cell.findtext("memory", 0)) >> 10) - sum(huge.values())
    return NumaNode(int(cell.attrib["id"]), tuple(sorted(cores)), {PLAIN: plain_mib, **huge})


def numbers(ranges: str) -> tuple[int, ...]:
    """The members of a list such as `0-3,8`."""
    bounds = (part.split("-") for part in ranges.strip().split(",") if part)
    return tuple(number for ends in bounds for number in range(int(ends[0]), int(ends[-1]) + 1))
