"""The parts of the libvirt adapter that need no libvirt: descriptions, counters, events, verdicts."""

from __future__ import annotations

import asyncio
import socket
import xml.etree.ElementTree as ElementTree
from pathlib import Path
from types import SimpleNamespace
from xml.sax.saxutils import escape

import msgspec
import pytest

from lucos.common.errors import InputError, Unreachable
from lucos.disks.service.qemu_user import QemuUser
from lucos.hypervisors import settings
from lucos.hypervisors.common.counters import parse_schedstat, run_delay_s
from lucos.hypervisors.common.guest.channels import ask_guest
from lucos.hypervisors.libvirt.adapter import Changes
from lucos.hypervisors.libvirt.capabilities import platform, qemu_user
from lucos.hypervisors.libvirt.connection import dotted
from lucos.hypervisors.libvirt.metadata import Specs
from lucos.hypervisors.libvirt.statistics import memory_used_mib, state_of
from lucos.hypervisors.libvirt.xml.domain import domain_xml, guest_socket, serial_pty, spec_of_domain
from lucos.model import CloudInit, Constraint, VmSpec, VmState, to_json

SPEC = VmSpec(
    "web.1", "web", "mini", cpu=2, memory_mib=128, workload="tick+cpu:20",
    constraints=(Constraint("ban", ("web.1",), ("<h&1>",)),),
)  # fmt: skip
UUID = "8c6bdc1e-0c1f-4d1c-9c43-0d6b1d7c2f11"
GOLDEN = """\
<domain type="qemu">
  <name>web.1</name>
  <uuid>8c6bdc1e-0c1f-4d1c-9c43-0d6b1d7c2f11</uuid>
  <metadata><vm xmlns='urn:lucos:vm:1'>{"lucos":1,"type":"VmSpec","value":{"id":"web.1","ve":"web",\
"image":"mini","cpu":2,"memory_mib":128,"workload":"tick+cpu:20","constraints":[{"kind":"ban",\
"vms":["web.1"],"nodes":["&lt;h&amp;1&gt;"]}],"leased":false,"heartbeat_s":0.0,"interface":null,"cloud_init":null,\
"cpu_model":"","machine":"","adopted":null,"fresh":false,"disk_gib":0,"lan":null,"disks":[],"durability":"host",\
"hardware":{},"cdroms":[],"cards":[],"leases":[],"cpu_max":0,"memory_max_mib":0,"limits":{},\
"lan_allow":null,"uuid":"","vendor":"","unset":[],"shutdown_timeout_s":600.0,"waits_for_host":false,"other_site":false}}</vm></metadata>
  <memory unit='MiB'>128</memory>
  <vcpu>2</vcpu>
  <iothreads>1</iothreads>
  <os>
    <type arch='x86_64' machine='pc'>hvm</type>
    <smbios mode='sysinfo'/>
  </os>
  <sysinfo type='smbios'><system><entry name='serial'>luc.name=web.1 luc.workload=tick+cpu:20</entry>\
</system></sysinfo>
  <features><acpi/><tcg><tb-cache unit='MiB'>32</tb-cache></tcg></features>
  <cpu><topology sockets='1' cores='2' threads='1'/></cpu>
  <clock offset='utc'><timer name='hpet' present='no'/></clock>
  <on_poweroff>destroy</on_poweroff>
  <on_reboot>restart</on_reboot>
  <on_crash>destroy</on_crash>
  <pm><suspend-to-mem enabled='no'/><suspend-to-disk enabled='no'/></pm>
  <devices>
    <disk type='network' device='disk'>
      <driver name='qemu' type='raw' cache='none' discard='unmap' error_policy='stop' rerror_policy='stop'\
 iothread='1'/>
      <source protocol='nbd' name="8c6bdc1e-0c1f-4d1c-9c43-0d6b1d7c2f11">\
<host transport='unix' socket="/run/disks.sock"/><reconnect delay='300'/></source>
      <target dev='vda' bus='virtio'/><boot order='1'/>
    </disk>
    <controller type='usb' model='piix3-uhci'/><input type='tablet' bus='usb'/>
    <controller type='virtio-serial' index='0' ports='4'/>
    <serial type='pty'><log file="/var/console/web.1.log" append='on'/></serial>
    <channel type='unix'><source mode='bind'/><target type='virtio' name='org.lucos.guest.0'/></channel>
    <panic model='isa'/>
    <channel type='unix'><source mode='bind'/><target type='virtio' name='org.qemu.guest_agent.0'/></channel>
    <graphics type='vnc'><listen type='none'/></graphics>
    <video><model type='vga' vram='1024'/></video>
    <rng model='virtio'><backend model='random'>/dev/urandom</backend></rng>
    <memballoon model='virtio' freePageReporting='on'><stats period='10'/></memballoon>
  </devices>
</domain>
"""


def test_domain_xml() -> None:
    sockets = Path("/run/disks.sock")
    xml = domain_xml(SPEC, UUID, "tcg", Path("/var/console/web.1.log"), sockets)
    assert xml == GOLDEN
    assert spec_of_domain(xml) == SPEC
    assert 'type="kvm"' in domain_xml(SPEC, UUID, "kvm", Path("/log"), sockets)
    shown = msgspec.structs.replace(SPEC, cpu_model="EPYC,+ibpb", machine="pc-i440fx-9.2")
    xml = domain_xml(shown, UUID, "kvm", Path("/log"), sockets)
    assert "machine='pc-i440fx-9.2'" in xml
    assert "<model fallback='forbid'>EPYC</model>" in xml
    assert """<feature policy='require' name="ibpb"/>""" in xml
    own = domain_xml(msgspec.structs.replace(SPEC, cpu_model="host"), UUID, "tcg", Path("/log"), sockets)
    assert "<cpu mode='host-model'>" in own
    assert "tb-cache" not in domain_xml(SPEC, UUID, "kvm", Path("/log"), sockets)


def test_a_seed_is_a_second_disk() -> None:
    xml = domain_xml(
        msgspec.structs.replace(SPEC, cloud_init=CloudInit()),
        UUID,
        "tcg",
        Path("/log"),
        Path("/run/disks.sock"),
    )
    first, second = ElementTree.fromstring(xml).findall("devices/disk")
    assert first.find("readonly") is None
    assert second.find("readonly") is not None
    assert second.find("source").get("name") == f"{UUID}.seed"
    assert second.find("target").get("dev") == "vdb"


TOLD = msgspec.structs.replace(SPEC, cloud_init=CloudInit("#!/bin/sh\npassword=hunter2\n", ("ssh-rsa A",)))


def test_what_a_guest_alone_is_told_is_not_in_its_domain() -> None:
    """Any local user may read the descriptions of domains: virsh -r dumpxml."""
    xml = domain_xml(TOLD, UUID, "tcg", Path("/log"), Path("/run/disks.sock"))
    assert "hunter2" not in xml
    assert "ssh-rsa" not in xml
    assert f"{UUID}.seed" in xml
    assert spec_of_domain(xml) == msgspec.structs.replace(SPEC, cloud_init=CloudInit())


def test_what_an_earlier_release_wrote_into_a_running_domain_is_taken_out() -> None:
    domain = _Domain(f"<vm>{escape(to_json(TOLD).decode())}</vm>")
    specs = Specs(SimpleNamespace(lookupByUUIDString=lambda _: domain))
    assert specs.of(domain) == msgspec.structs.replace(TOLD, uuid=UUID)
    specs.hide(UUID)
    specs.hide(UUID)
    assert domain.written == 1
    assert "hunter2" not in domain.element
    specs.forget(UUID)
    assert specs.of(domain) == msgspec.structs.replace(SPEC, cloud_init=CloudInit(), uuid=UUID)


@pytest.mark.parametrize("reason", [2, 11], ids=["migration", "starting up"])
def test_a_domains_xml_is_read_once_and_only_when_its_memory_has_come_in(reason: int) -> None:
    domain = _Domain(f"<vm>{escape(to_json(SPEC).decode())}</vm>", state=(3, reason))  # paused
    specs = Specs(SimpleNamespace(lookupByUUIDString=lambda _: domain))
    assert (specs.of(domain), specs.by_uuid(UUID), domain.xml_reads) == (SPEC, SPEC, 0)
    domain.now = 3, 1  # paused by its user
    whole = msgspec.structs.replace(SPEC, uuid=UUID)
    assert (specs.by_uuid(UUID), specs.of(domain), domain.xml_reads) == (whole, whole, 1)


class _Domain:
    """A running domain as far as its metadata go."""

    def __init__(self, element: str, state: tuple[int, int] = (1, 1)) -> None:  # running, booted
        self.element, self.written = element, 0
        self.now, self.xml_reads = state, 0

    def UUIDString(self) -> str:  # noqa: N802 - libvirt's names
        return UUID

    def XMLDesc(self) -> str:  # noqa: N802
        self.xml_reads += 1
        return f"<domain><uuid>{UUID}</uuid></domain>"

    def state(self) -> tuple[int, int]:
        return self.now

    def isActive(self) -> bool:  # noqa: N802
        return True

    def name(self) -> str:
        return SPEC.id

    def metadata(self, _kind: int, _uri: str) -> str:
        return self.element

    def setMetadata(self, _kind: int, element: str, *_: object) -> None:  # noqa: N802
        self.element, self.written = element, self.written + 1


def test_places_in_a_running_domain() -> None:
    live = """<domain><metadata/><devices>
      <serial type='pty'><source path='/dev/pts/7'/></serial>
      <channel type='unix'><source path='/other'/><target name='org.qemu.guest_agent.0'/></channel>
      <channel type='unix'><source mode='bind' path='/run/x'/><target name='org.lucos.guest.0'/></channel>
    </devices></domain>"""
    assert (serial_pty(live), guest_socket(live)) == ("/dev/pts/7", "/run/x")
    assert spec_of_domain(live) is None
    with pytest.raises(InputError, match="serial line"):
        serial_pty("<domain/>")
    with pytest.raises(InputError, match=r"org\.lucos"):
        guest_socket("<domain/>")


def test_schedstat(tmp_path: Path) -> None:
    assert parse_schedstat("1500000000 250000000 99\n") == (1.5, 0.25)
    threads = (("10", "qemu", 10**9), ("11", "CPU 0/TCG", 250_000_000), ("12", "CPU 1/TCG", 500_000_000))
    for thread, name, delay_ns in threads:
        folder = tmp_path / "10/task" / thread
        folder.mkdir(parents=True)
        (folder / "comm").write_text(name + "\n")
        (folder / "schedstat").write_text(f"1 {delay_ns} 3\n")
    (tmp_path / "10/task/13").mkdir()  # ended between the listing and the reading
    assert run_delay_s(10, tmp_path) == 0.75
    assert run_delay_s(99, tmp_path) == 0.0


def test_statistics() -> None:
    assert state_of(1, 1) == (VmState.RUNNING, False)
    assert state_of(3, 1) == (VmState.PAUSED, False)
    assert state_of(3, 2) == (VmState.PAUSED, True)
    assert state_of(3, 11) == (None, False)
    assert state_of(4, 1) == (None, False)
    assert state_of(5, 1) == (None, False)
    assert memory_used_mib({"balloon.current": 96 * 1024}) == 96.0
    reported = {"balloon.current": 98304, "balloon.available": 65536, "balloon.unused": 40960}
    assert memory_used_mib(reported) == 24.0


@pytest.mark.parametrize(
    ("events", "changes"),
    [
        ([(4, 0), (2, 0), (3, 0), (4, 0), (6, 2), (5, 1)], ["started", "paused", "resumed", "stopped"]),
        ([(2, 2), (4, 2), (5, 4)], ["resumed", "suspended"]),
        ([(2, 1), (3, 1), (4, 1)], ["incoming", "arrived"]),
        ([(2, 1), (6, 2), (5, 5)], ["incoming", "migration-failed"]),
        ([(2, 0), (3, 1), (4, 1), (5, 3)], ["started", "left"]),
        ([(2, 0), (5, 5)], ["started", "crashed"]),
    ],
)
def test_events(events: list[tuple[int, int]], changes: list[str]) -> None:
    told = Changes()
    # A suspended leaving VM (3, 1) is announced to nobody; a received one arrives by its first step.
    named = [told.change("v", event, detail) for event, detail in events]
    assert [change for change in named if change] == changes


def test_a_vm_found_at_the_start_is_known() -> None:
    told = Changes()
    assert told.change("v", 4, 0) == ""
    told.found({"v"})
    assert told.change("v", 4, 0) == "resumed"


@pytest.mark.parametrize(("event", "change"), [((4, 1), "arrived"), ((5, 5), "migration-failed")])
def test_a_migration_that_began_before_the_start_has_its_end(event: tuple[int, int], change: str) -> None:
    told = Changes()
    told.found({"v"}, incoming={"v"})
    assert told.change("v", *event) == change


def test_guest_port(tmp_path: Path) -> None:
    served: list[asyncio.Task[None] | None] = []

    async def guest(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        served.append(asyncio.current_task())
        writer.write(b"lucos-guest up name=a\nok workload=stale\n")
        token = (await reader.readline()).split()[1]
        command = (await reader.readline()).decode().strip()
        answers = {"workload idle": b"ok workload=idle\n", "dance": b"error unknown command\n"}
        writer.write(b"ok " + token + b" name=a\n" + answers.get(command, b""))
        await reader.read()
        writer.close()
        await writer.wait_closed()

    async def whole() -> None:
        path = tmp_path / "port"
        async with await asyncio.start_unix_server(guest, path):
            assert await ask_guest(path, "a", "workload idle") == "workload=idle"
            with pytest.raises(InputError, match="unknown command"):
                await ask_guest(path, "a", "dance")
            with pytest.raises(Unreachable, match="did not answer"):
                await ask_guest(path, "a", "silence", timeout_s=0.1)
            await asyncio.gather(*(task for task in served if task))
        with pytest.raises(Unreachable, match="cannot be used"):
            await ask_guest(tmp_path / "none", "a", "ping")

    asyncio.run(whole())


def test_the_daemon_that_runs_is_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    all_in_one, qemu_only = tmp_path / "libvirt-sock", tmp_path / "virtqemud-sock"
    monkeypatch.setattr(settings, "_LIBVIRTD_SOCKETS", (str(qemu_only), str(all_in_one)))
    named, other = f"qemu+unix:///system?socket={all_in_one}", "qemu+unix:///system?socket=/elsewhere"
    assert settings.uri_of_running(named) == named
    for place in (qemu_only, all_in_one):
        with socket.socket(socket.AF_UNIX) as daemon:
            daemon.bind(str(place))
            daemon.listen()
            assert settings.uri_of_running(named) == f"qemu+unix:///system?socket={place}"
            assert settings.uri_of_running(other) == other
    assert settings.libvirtd_sockets(named) == (qemu_only, all_in_one)
    assert settings.libvirtd_sockets(other) == (Path("/elsewhere"),)


def test_who_runs_qemu_and_what_it_can_show() -> None:
    user = "<model>dac</model><baselabel type='kvm'>+64055:+108</baselabel>"
    none = "<secmodel><model>none</model></secmodel>"
    assert qemu_user(f"<a><host>{none}<secmodel>{user}</secmodel></host></a>") == QemuUser(64055, 108)
    with pytest.raises(InputError, match="which user"):
        qemu_user(f"<a><host>{none}</host></a>")
    found = platform(
        """<domainCapabilities><machine>pc-i440fx-10.0</machine><cpu>
          <mode name='host-model'><model>EPYC-Rome</model><feature policy='require' name='ss'/></mode>
          <mode name='custom'>
            <model usable='yes'>EPYC-Rome</model><model usable='yes'>EPYC-Rome-v2</model>
            <model usable='no'>SapphireRapids</model><model usable='yes'>EPYC</model>
          </mode></cpu></domainCapabilities>""",
        "kvm",
    )
    assert (found.cpu_models, found.machine, found.accel) == (
        ("EPYC", "EPYC-Rome", "EPYC-Rome-v2"),
        "pc-i440fx-10.0",
        "kvm",
    )
    assert found.processor.startswith("EPYC-Rome ")


def test_versions_for_people() -> None:
    assert dotted(11_003_000) == "11.3.0"
