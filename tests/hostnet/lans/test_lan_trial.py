"""A change of a running host's LANs rolls back unless it is kept: in namespaces of the test's own."""

from __future__ import annotations

import os

import pytest

from hostnet.namespaces import run_apart


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="makes namespaces")
def test_a_change_rolls_back_when_it_cuts_the_host_off_or_the_agent_dies():
    run_apart(__file__, "--mount")


if __name__ == "__main__":
    import asyncio
    import subprocess
    from contextlib import ExitStack
    from pathlib import Path

    from hostnet.namespaces import ip, machine, python, reaches
    from lucos.actors.links import Arrange, Segment
    from lucos.common.errors import OperationFailed, Refused
    from lucos.hostnet.lan_bridges import all_links, presence
    from lucos.hostnet.lans import Lans
    from lucos.hostnet.links import LinuxLinks
    from lucos.lab.processes import PATIENCE_S, wait_until

    AGENT = """
import asyncio, pathlib
from lucos.hostnet.lans import Lans
async def main():
    async with Lans(pathlib.Path("/run/lock"), print).trial("office", "eth1"):
        print("on trial", flush=True)
        input()
asyncio.run(main())
"""

    def state():
        return {name: ("UP" in link["flags"], presence(name)) for name, link in all_links().items()}

    def drop_input_of(device):
        rule = f'iifname "{device}" drop;' if device else ""
        table = f"table arp shut {{ chain in {{ type filter hook input priority 0; {rule} }}; }}"
        subprocess.run(["nft", f"table arp shut; delete table arp shut; {table}"], check=True)

    async def main(stack):
        subprocess.run(["mount", "-t", "tmpfs", "none", "/run"], check=True)
        Path("/proc/sys/net/ipv4/ip_forward").write_text("0")
        admin = machine(stack, "eth1", "10.0.0.9/24", "route add default via 10.0.0.1")
        machine(stack, "eth2", "10.2.0.9/24", "route add default via 10.2.0.1")
        ip(
            "link set lo up\naddress add 10.0.0.1/24 dev eth1\naddress add 10.2.0.1/24 dev eth2\n"
            "route add default via 10.0.0.9\nroute add 10.3.0.0/24 dev eth2 src 10.0.0.1\n"
            "address add 10.0.0.77/32 dev eth1 metric 7410 valid_lft 900 preferred_lft 900\n"
            "link add eth3 type veth peer name eth4\n"
        )
        assert reaches(admin, "10.0.0.1")
        before, complaints = state(), []
        lans = Lans(Path("/run/lock"), complaints.append)

        async def change(lan, device):
            async with lans.trial(lan, device):
                pass

        drop_input_of("lucl-office")
        with pytest.raises(OperationFailed, match="rolled back"):
            await change("office", "eth1")
        drop_input_of("")
        with pytest.raises(TimeoutError):
            async with lans.trial("spare", "eth3"):
                raise TimeoutError
        with pytest.raises(Refused, match="no Ethernet"):
            await change("office", "lo")
        assert state() == before

        with python(0, AGENT) as agent:
            assert agent.stdout.readline() == "on trial\n"
            assert "lucl-office" in state()
            agent.kill()
        wait_until(lambda: state() == before, PATIENCE_S, "the rollback", poll_s=0.5)
        assert reaches(admin, "10.0.0.1")

        answers = asyncio.Queue()
        links = LinuxLinks(lambda _, message: answers.put_nowait(message))
        links.receive(Arrange(1, "10.0.0.1", (Segment(7, 1450, "10.64.0.1/24"),)), "networks")
        assert not (await answers.get()).error
        await change("office", "eth1")
        assert reaches(admin, "10.2.0.9")
        links.close_to_routing(["lucl-office"])
        assert not (await answers.get()).error
        assert not reaches(admin, "10.2.0.9"), "the uplink of a VE makes the host no router for a new LAN"
        assert reaches(admin, "10.0.0.77")
        with pytest.raises(Refused, match="already carries the LAN office"):
            await change("second", "eth1")

        drop_input_of("eth1")
        with pytest.raises(OperationFailed, match="no longer answered"):
            await change("office", "")
        assert lans.devices == {"office": "eth1"}
        assert reaches(admin, "10.0.0.1")
        drop_input_of("")
        await change("office", "")
        assert before.items() <= state().items()
        assert not complaints

    with ExitStack() as everything:
        asyncio.run(main(everything))
