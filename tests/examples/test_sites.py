"""The examples of docs/reference/sites/shared-registry.md, in labs with real guests."""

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
    save("reference/sites/shared-registry.md", "toml ve", 'name = "chat"', "chat.luc")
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


def test_a_vm_keeps_its_connection_when_it_moves_behind_nat_and_back(lab_name):
    save("reference/sites/shared-registry.md", "toml ve", 'name = "chat"', "chat.luc")
    sh(f"luc lab up --nodes 4 --sites 2 --nat --registry etcd --name {lab_name}")
    on("h3", "! busybox ping -c1 -W1 10.77.1.2")
    sh("luc run chat.luc")
    goes_on()
    sh("luc exec chat.ben 'echo order >> /disk/orders; sync /disk/orders'")
    for host in ("h2", "h3", "h4", "h2"):
        sh(f"luc migrate chat.ben {host}")
        goes_on()
    assert "order" in sh("luc exec chat.ben 'cat /disk/orders'")

    said = on("h3", "luc doctor || true")
    assert "h1 relays for h3, h4, behind NAT" in said
    assert "every port is open both ways: h1, h2, h4" in said
    assert "via 192.168.77.4" in on("h3", "ip route get 198.18.2.4"), "within the site, not through the relay"

    sh("luc lab kill h1")
    sh("luc lab revive h1")
    wait_until(
        lambda: on("h3", "luc node ls || true").count("alive") == 4, PATIENCE_S, "the relay's new keys"
    )
