"""`luc import` carries over how a VM's CPUs are arranged, and that it runs Windows."""

from __future__ import annotations

from xml.etree.ElementTree import fromstring

import pytest

from lucos.environments.vefile.reader import parse_ve
from lucos.importers.converter import convert
from lucos.importers.libvirt_xml import read_domain
from lucos.importers.machine import Disk, Machine
from lucos.importers.ovf import read_envelope
from lucos.importers.proxmox import read_proxmox
from lucos.importers.vmx import read_vmx

SMT = "<cpu><topology sockets='2' dies='1' cores='2' threads='2'/></cpu>"
OSINFO = (
    "<metadata><i:libosinfo xmlns:i='i'><i:os id='http://microsoft.com/win/11'/></i:libosinfo></metadata>"
)


def domain(parts: str) -> Machine:
    return read_domain(fromstring(f"<domain>{parts}</domain>"))


def ovf(system: str, **cpu: int) -> Machine:
    item = "".join(f"<{key}>{value}</{key}>" for key, value in {"ResourceType": 3, **cpu}.items())
    guest = f"<OperatingSystemSection osType='{system}'/>"
    hardware = f"<VirtualHardwareSection><Item>{item}</Item></VirtualHardwareSection>"
    return read_envelope(fromstring(f"<Envelope><VirtualSystem>{guest}{hardware}</VirtualSystem></Envelope>"))


@pytest.mark.parametrize(
    ("machine", "expected"),
    [
        (domain(f"<vcpu>8</vcpu>{SMT}<features><hyperv/></features>"), (8, 2, 2, "windows")),
        (domain(f"<vcpu current='4'>8</vcpu>{SMT}{OSINFO}"), (4, 2, 2, "windows")),
        (domain(f"<vcpu current='5'>8</vcpu>{SMT}"), (5, 2, 2, "other")),
        (domain("<vcpu>4</vcpu>"), (4, 1, 1, "other")),
        (read_proxmox("sockets: 2\ncores: 3\nostype: win11"), (6, 2, 1, "windows")),
        (read_proxmox("sockets: 2\ncores: 4\nvcpus: 3\nostype: l26"), (3, 2, 1, "other")),
        (
            read_vmx('numvcpus = "8"\ncpuid.coresPerSocket = "4"\nguestOS = "windows9-64"'),
            (8, 2, 1, "windows"),
        ),
        (read_vmx('numvcpus = "8"'), (8, 1, 1, "other")),
        (ovf("windows9_64Guest", VirtualQuantity=6, CoresPerSocket=2), (6, 3, 1, "windows")),
        (ovf("debian", num_of_sockets=2, cpu_per_socket=1, threads_per_cpu=2), (4, 2, 2, "other")),
    ],
)
def test_the_file_has_topology_and_system(machine: Machine, expected: tuple[int, int, int, str]) -> None:
    machine.memory_mib, machine.disks = 512, [Disk("a.raw", "sata")]
    (vm,) = parse_ve(convert(machine, "a", "a", {}).text).vms
    hardware = vm.hardware.settled()
    assert (vm.cpu, hardware.sockets, hardware.threads, hardware.os) == expected
    assert "did not fill" not in "".join(machine.changed)


def test_cpus_that_fill_no_socket_become_the_cores_of_one() -> None:
    machine = read_vmx('numvcpus = "5"\ncpuid.coresPerSocket = "2"')
    assert machine.sockets == 1
    assert "did not fill their sockets" in machine.changed[0]
