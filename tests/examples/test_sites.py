"""The examples of docs/sites.md, in labs with real guests."""

import re

import pytest
from reader import save, sh

from lucos.lab.processes import PATIENCE_S, wait_until

pytestmark = pytest.mark.lab


def on(host, line):
    return sh(f"echo '{line}' | luc lab shell {host}")


def goes_on():
    """Wait for more answers on the one connection that anna has ever had to ben."""

    def answers():
        said = sh("luc exec chat.anna 'cat /run/peers/talk:ben' || echo answers=0")
        assert "broken" not in said
        return int(re.search(r"answers=(\d+)", said)[1])

    before = answers()
    wait_until(lambda: answers() > before + 5, PATIENCE_S, "answers of ben", poll_s=0.5)


def test_vms_on_two_sites_talk_through_wireguard(lab_name):
    save("sites.md", "toml ve", 'name = "chat"', "chat.luc")
    sh(f"luc lab up --nodes 2 --sites 2 --name {lab_name}")
    sh("luc run chat.luc")
    sh("luc migrate chat.ben h2")
    goes_on()
    said = sh("luc doctor || true")
    assert "the traffic of VMs is encrypted to h2" in said
    assert "every port is open both ways" in said
    seen = re.findall(r"IP .*", on("h1", "tcpdump -nc 20 -i eth0 udp and not port 7411"))
    assert len(seen) == 20
    assert all(re.fullmatch(r"IP \S+\.7410 > \S+\.7410: UDP, length \d+", line) for line in seen)
    assert "VXLAN" in on("h1", "tcpdump -nc 2 -i lucwg")

    sh("luc lab kill h2 --only agent")
    goes_on()
    sh("luc lab revive h2")
    goes_on()

    chain = "add chain inet filter input { type filter hook input priority filter; }"
    on("h2", f'nft "add table inet filter; {chain}; add rule inet filter input udp dport 7410 drop"')
    wait_until(
        lambda: "h1 does not reach 7410/udp" in sh("luc doctor || true"), PATIENCE_S, "the doctor's word"
    )
