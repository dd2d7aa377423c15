"""A real guest boots from a server on its LAN, in the namespaces of a host: `make test-network-boot`."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from hosts import DISKS_SOCKET, HostUnderTest, wait_for
from lucos.environments.vefile.reader import parse_ve
from lucos.hostnet.taps import lan_bridge
from lucos.hypervisors.libvirt.xml.domain import domain_xml
from lucos.lab.host import CAPABILITIES

pytestmark = pytest.mark.lab

PATIENCE_S = 900.0
DOMAIN, MAC, BRIDGE = "8c6bdc1e-0c1f-4d1c-9c43-0d6b1d7c2f11", "52:54:00:00:00:01", lan_bridge("office")
VE = f'[ve]\nname = "v"\n[[vm]]\nname = "a"\ndisk_gib = 1\nlan = "office"\nmac = "{MAC}"\n'
# The guest shows that it runs the script by asking for a file with its own MAC address in the name.
SCRIPT = "#!ipxe\nimgfetch ran-${netX/mac:hexhyp}\n"
# A boot sector that halts for ever: cli, hlt. A guest that boots it never asks the network.
SYSTEM = b"\xfa\xf4".ljust(510, b"\0") + b"\x55\xaa"


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[HostUnderTest]:
    folder = tmp_path_factory.mktemp("network-boot")
    if CAPABILITIES.exists():
        shutil.copytree(CAPABILITIES, folder / "known/qemu/capabilities")
    host = HostUnderTest("h1", "192.0.2.1", folder / "h1")
    try:
        host.start(folder / "known")
        host.start_libvirtd()
        host.run("ip", "link", "add", BRIDGE, "up", "type", "bridge")
        host.run("ip", "address", "add", f"{host.address}/24", "dev", BRIDGE)
        yield host
    finally:
        host.stop()


@contextmanager
def running(host: HostUnderTest, command: str) -> Iterator[None]:
    with subprocess.Popen(
        ["nsenter", "--target", str(host.pid), "--net", *command.split()], umask=0
    ) as server:
        try:
            yield
        finally:
            server.kill()


@pytest.mark.parametrize(("order", "sector"), [("first", SYSTEM), ("last", b"")], ids=["first", "last"])
def test_a_guest_runs_what_the_boot_server_sends(
    host: HostUnderTest, tmp_path: Path, order: str, sector: bytes
) -> None:
    (spec,) = parse_ve(f'{VE}network_boot = "{order}"').vms
    xml, disk, log = tmp_path / "domain.xml", tmp_path / "disk", tmp_path / "dnsmasq.log"
    xml.write_text(domain_xml(spec, DOMAIN, "tcg", Path("/var/log/libvirt/console"), DISKS_SOCKET))
    disk.write_bytes(sector.ljust(2**20, b"\0"))
    (tmp_path / "script").write_text(SCRIPT)
    (proof := tmp_path / f"ran-{MAC.replace(':', '-')}").write_text("yes")
    log.touch()
    socket = host.folder / DISKS_SOCKET.relative_to("/")
    socket.unlink(missing_ok=True)
    dnsmasq = (
        f"dnsmasq --no-daemon --conf-file=/dev/null --port=0 --leasefile-ro --no-ping --interface={BRIDGE}"
        f" --dhcp-range=192.0.2.10,192.0.2.20 --dhcp-boot=script --enable-tftp --tftp-root={tmp_path}"
        f" --log-facility={log}"
    )
    virsh = ["virsh", "-q", "-c", host.uri]
    with running(host, dnsmasq), running(host, f"qemu-nbd -t -f raw -x {DOMAIN} -k {socket} {disk}"):
        wait_for(socket.exists, PATIENCE_S, "no disk")
        subprocess.run([*virsh, "create", xml], check=True, timeout=PATIENCE_S)
        try:
            wait_for(lambda: f"sent {proof}" in log.read_text(), PATIENCE_S, "the script did not run")
        finally:
            subprocess.run([*virsh, "destroy", spec.id], check=False, timeout=PATIENCE_S)
