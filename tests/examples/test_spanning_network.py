"""Real guests of one VE in two autonomous sites."""

from pathlib import Path

import pytest
from reader import sh

from lucos.lab.processes import PATIENCE_S, wait_until

pytestmark = pytest.mark.lab

CHAT = """
[ve]
name = "chat"
image = "mini"
sites = ["s1", "s2"]
[network]
uplink = true
[[vm]]
name = "anna"
site = "s1"
[[vm]]
name = "ben"
site = "s2"
allow = ["tcp/80"]
[[publish]]
port = 80
to = "ben"
"""
PING = "luc exec chat.anna 'ping -c2 -W1 -s 1342 ben'"


def until(line, text):
    wait_until(lambda: text in sh(f"{line} || true"), PATIENCE_S, f"{text!r} from {line}", poll_s=1.0)


def on(host, line):
    return f"echo '{line}' | luc lab shell {host}"


@pytest.fixture(autouse=True)
def _chat(lab_name):
    Path("chat.luc").write_text(CHAT)
    sh(f"luc lab up --hosts 2 --sites 2 --autonomous s2 --rtt-ms 20 --name {lab_name}")
    sh("luc run chat.luc")
    until(PING, " 0% packet loss")


def test_guests_of_two_autonomous_sites_share_a_network():
    assert sh("luc exec chat.anna 'cat /sys/class/net/eth0/mtu'").strip() == "1370"
    until("luc doctor", "encrypted to 1 host of s2")

    sh("luc exec chat.ben 'for p in 80 81; do nc -ll -p $p -e /bin/hostname >/dev/null 2>&1 & done'")
    assert sh("luc exec chat.anna 'for p in 80 81; do nc -w2 ben $p; done; true'").count("chat.ben") == 1
    for host, address in (("h1", "10.77.1.1"), ("h2", "10.77.2.2")):
        until(on(host, f"busybox nc -w2 {address} 80 </dev/null"), "chat.ben")
    for vm in ("anna", "ben"):
        sh(f"luc exec chat.{vm} 'set -- $(ip route | grep default); ping -c1 $3'")

    sh("luc exec chat.anna 'ping -i 0.2 ben >/tmp/pings 2>&1 &'")
    seen = sh(on("h1", "tcpdump -nc 10 -i eth0 udp and not port 7411"))
    assert seen.count(".7410: UDP") == 10
    sh("luc lab kill h2 --only agent")
    sh("luc lab revive h2")
    until(on("h2", "luc doctor"), "encrypted to 1 host of s1")
    answered = sh("luc exec chat.anna 'killall ping; grep -o seq=[0-9]* /tmp/pings'").split()
    assert {*answered} == {f"seq={number}" for number in range(max(len(answered), 5))}

    sh("luc lab cut s2")
    until(PING, "100% packet loss")
    sh("luc lab heal")
    until(PING, " 0% packet loss")


def test_the_network_follows_a_reboot_with_new_keys_and_a_migration():
    key = sh(on("h1", "wg show lucwg peers"))
    sh("luc lab kill h2")
    sh("luc lab revive h2")
    until(PING, " 0% packet loss")
    assert key not in sh(on("h1", "wg show lucwg peers"))

    sh("luc exec chat.ben 'nc -ll -p 80 -e /bin/hostname >/dev/null 2>&1 &'")
    sh("luc migrate chat.ben s1")
    until(PING, " 0% packet loss")
    until(on("h2", "busybox nc -w2 10.77.2.2 80 </dev/null"), "chat.ben")

    sh("luc reset chat.ben --yes")
    until(PING, " 0% packet loss")
    assert "vm.crashed" not in sh("luc events")
