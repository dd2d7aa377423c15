"""luc doctor names the line that lets packets to VMs through another firewall, and the line does it."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.skipif(os.geteuid() != 0, reason="makes a network namespace")
def test_the_line_that_it_names_ends_what_it_found() -> None:
    run = subprocess.run(
        ["unshare", "--net", sys.executable, __file__],
        env={**os.environ, "PYTHONPATH": str(Path(__file__).parents[3] / "src")},
        capture_output=True,
        text=True,
        check=False,
        timeout=600,
    )
    assert run.returncode == 0, run.stderr


if __name__ == "__main__":
    from lucos.actors.links import Passing
    from lucos.hostnet.firewall.host_rules import rules_for
    from lucos.monitoring.doctor.checks.firewalls import check_forwarding

    # As Docker has it.
    other = "table ip filter {\n chain FORWARD {\n type filter hook forward priority 0; policy drop;\n }\n}\n"
    subprocess.run(["nft", "-f", "-"], input=other, text=True, check=True)
    assert not list(check_forwarding()), "this host passes nothing on"
    rules = rules_for({"luc-1": ""}, (), "", passing=(Passing(80, ("10.1.0.2:80",)),))
    subprocess.run(["nft", "-f", "-"], input=rules, text=True, check=True)
    (found,) = check_forwarding()
    assert "the chain FORWARD of the nftables table ip filter drops" in found.text
    subprocess.run(found.fix, shell=True, check=True)
    (found,) = check_forwarding()
    assert found.status == "ok"
    # Frames to a LAN come by there, too, where Docker has firewalls see what bridges pass on.
    lan = "link add br0 type bridge\nlink property add dev br0 altname lucl-office\n"
    subprocess.run(["ip", "-batch", "-"], input=lan, text=True, check=True)
    if Path("/proc/sys/net/bridge").exists():
        Path("/proc/sys/net/bridge/bridge-nf-call-iptables").write_text("1")
        (found,) = check_forwarding()
        assert 'iifname "br0" oifname "br0" accept' in found.fix
        subprocess.run(found.fix, shell=True, check=True)
        (found,) = check_forwarding()
        assert found.status == "ok"

    def nft(rules: str) -> None:
        subprocess.run(["nft", "-f", "-"], input=rules, text=True, check=True)

    subprocess.run(["ip", "link", "del", "br0"], check=True)
    nft("chain ip filter FORWARD { policy accept; }\ninsert rule ip filter FORWARD counter reject")
    (found,) = check_forwarding()
    assert found.status == "warning", "the rules that accept come too late"
    subprocess.run(found.fix, shell=True, check=True)
    # firewalld's policy is to accept, and its last rule rejects.
    nft("""table inet firewalld {
        chain trusted { accept; }
        chain public { oifname "eth0" accept; reject with icmpx admin-prohibited; }
        chain zones { iifname "eth0" goto public; goto public; }
        chain filter_FORWARD {
            type filter hook forward priority filter + 10; policy accept
            ct state { established, related } accept
            ct status dnat accept
            iifname "lo" accept
            ct state invalid drop
            jump zones
            reject with icmpx admin-prohibited
        }
    }""")
    (found,) = check_forwarding()
    assert (
        found.fix == "firewall-cmd --permanent --zone=trusted --change-interface=luc-+; firewall-cmd --reload"
    )
    for zone, status in (("public", "warning"), ("trusted", "ok")):
        nft(f'insert rule inet firewalld zones iifname "luc-*" goto {zone}')
        assert [found.status for found in check_forwarding()] == [status]
