"""The agent sets up its host's LANs at start, and repairs them after external network changes."""

from __future__ import annotations

import os

import pytest

from hostnet.namespaces import run_apart


@pytest.mark.skipif(os.geteuid() != 0, reason="makes namespaces")
def test_a_host_is_reached_again_when_its_network_was_reconfigured() -> None:
    run_apart(__file__, "--mount")


if __name__ == "__main__":
    import asyncio
    import subprocess
    from contextlib import ExitStack
    from pathlib import Path

    from hostnet.namespaces import ip, machine, reaches
    from lucos.hostnet.lan_bridges import presence, settled
    from lucos.hostnet.lans import Lans
    from lucos.lab.processes import wait_until
    from lucos.monitoring.doctor.checks.machine import check_lans

    async def main(stack: ExitStack) -> None:
        # What is written there is for the network service of this machine.
        subprocess.run(["mount", "-t", "tmpfs", "none", "/run"], check=True)
        ip("link set lo up\n")
        outside = machine(stack, "eth1", "10.0.0.9/24")
        ip("address add 10.0.0.1/24 dev eth1\n")
        assert reaches(outside, "10.0.0.1")
        complaints: list[str] = []
        wanted = {"office": "eth1", "cellar": "eth7"}
        lans = Lans(Path("/run/lock"), complaints.append)
        await lans.start(wanted)
        assert lans.devices == {"office": "eth1"}
        assert complaints == ["the LAN cellar: this host has no interface eth7 (there are: eth1)"]
        assert reaches(outside, "10.0.0.1")
        fine, missing = check_lans(wanted)
        assert (fine.status, missing.status) == ("ok", "warning")
        # As a DHCP client sets it: only that could renew it, and it knows no bridge.
        leased_s = "valid_lft 900 preferred_lft 900"
        ip(f"link add eth2 type veth peer name eth3\naddress add 10.2.0.1/24 dev eth2 {leased_s}\n")
        (leased,) = check_lans({"attic": "eth2"})
        assert "eth2 has its address by DHCP" in leased.text

        ip("link set eth1 nomaster\naddress add 10.0.0.1/24 dev eth1\n")
        await asyncio.to_thread(
            wait_until, lambda: settled({"office": "eth1"}), 15.0, "the bridge whole again"
        )
        assert await asyncio.to_thread(reaches, outside, "10.0.0.1")
        await lans.close()

        successor = Lans(Path("/run/lock"), complaints.append)
        await successor.start({})
        assert presence("eth1").addresses
        assert reaches(outside, "10.0.0.1")
        assert len(complaints) == 1

    with ExitStack() as everything:
        asyncio.run(main(everything))
