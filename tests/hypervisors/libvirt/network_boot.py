"""A real guest boots from a server on its LAN, in the namespace of a host: `make test-network-boot`."""

# ruff: noqa: F811 - fixtures of another module

from __future__ import annotations

import asyncio
import subprocess
from pathlib import Path

import pytest
from test_libvirt import LibvirtDriver, Play, play, runner  # noqa: F401

from lucos.hostnet.taps import lan_bridge
from lucos.hypervisors.conformance import VM, Client
from lucos.model import Boot, Hardware, VmSpec
from lucos.model.ve.network import LanLink

pytestmark = pytest.mark.lab

MAC = "52:54:00:00:00:01"
# The guest shows that it runs the script by asking for a file with its own MAC address in the name.
SCRIPT = "#!ipxe\nimgfetch ran-${netX/mac:hexhyp}\nexit 1\n"


@pytest.mark.parametrize(("image", "order"), [("mini", "first"), ("", "last")])
def test_a_guest_runs_what_the_boot_server_sends(play: Play, tmp_path: Path, image: str, order: str) -> None:
    files, log, bridge = tmp_path / "tftp", tmp_path / "dnsmasq.log", lan_bridge("office")
    files.mkdir()
    (files / "script").write_text(SCRIPT)
    (proof := files / f"ran-{MAC.replace(':', '-')}").write_text("yes")
    log.touch()
    options = (
        f"--no-daemon --conf-file=/dev/null --port=0 --leasefile-ro --no-ping --interface={bridge}"
        f" --dhcp-range=192.0.2.10,192.0.2.20 --dhcp-boot=script --enable-tftp --tftp-root={files}"
        f" --log-facility={log}"
    )
    spec = VmSpec(
        VM,
        "ve",
        image,
        disk_gib=0 if image else 1,
        lan=LanLink("office", mac=MAC),
        hardware=Hardware(network_boot=order),
    )

    async def scenario(driver: LibvirtDriver) -> None:
        host = driver.hosts["h1"]
        host.run("ip", "link", "add", bridge, "up", "type", "bridge")
        host.run("ip", "address", "add", "192.0.2.1/24", "dev", bridge)
        server = subprocess.Popen(
            ["nsenter", "--target", str(host.pid), "--net", "dnsmasq", *options.split()]
        )
        try:
            await Client(driver).done(Boot(VM, "h1"), spec=spec)
            await driver.console_shows(lambda: f"sent {proof}" in log.read_text(), "the script to run")
            if image:  # the script gives up, so the disk comes next
                await driver.guest_up()
        finally:
            server.kill()
            await asyncio.to_thread(server.wait)
            host.run("ip", "link", "del", bridge)

    play(scenario)
