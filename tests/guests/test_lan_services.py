"""LANs that are added to running hosts, and guests that serve a client there."""

from __future__ import annotations

import shlex
import subprocess
import zipfile
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import pytest
from debian_disk import quick_disks
from guest_lab import BOOT_S

import lucos
from lucos.api import Client, requests
from lucos.common.errors import LucError
from lucos.lab import lab_state, lab_together, start_agent, stop_agent
from lucos.lab.network import holder_pid
from lucos.lab.processes import PATIENCE_S, wait_until

pytestmark = pytest.mark.lab

OFFICE = requests.AddLan("office", "eth2", hosts={"h2": "ens9"})
VRRP_MAC = "00:00:5e:00:01:07"
SERVICES = """
modprobe -a virtio_net macvlan && ip link set lo up && ip link set eth0 up
ip address add 192.0.2.1{n}/24 dev eth0
cat >/run/vrrp.conf <<END
vrrp_instance gateway {{
  interface eth0
  use_vmac
  virtual_router_id 7
  priority $((100 - {n}))
  advert_int 3
  virtual_ipaddress {{
    192.0.2.1/32
  }}
}}
END
keepalived -P -f /run/vrrp.conf
dnsmasq -R --no-ping --address=/who.test/10.0.0.{n} -l /run/leases {dhcp}
"""
VLANS = """
from lucos.hostnet.lan_bridges import *
assert not change(["link add enp129s0f0np0 type veth peer name far", "link set far up"])
assert arrange({"office": "enp129s0f0np0.20", "all": "enp129s0f0np0"}) == {}
links = all_links()
vlan = links["enp129s0f0np0.20"]
assert "LOWER_UP" in vlan["flags"] and vlan["master"] == "lucl-office", vlan
assert [[*trunk_obstacles(lan, links)] for lan in ("office", "all")] == [[0], [20]]
assert not change(["link add link far name vlan30 type vlan id 30"])
assert arrange({"dmz": "far.30"}) == {}
assert all_links()["vlan30"]["master"] == "lucl-dmz"
assert arrange({}) == {}
assert all_links().keys() & {"vlan30", vlan["ifname"]} == {"vlan30"}
"""


def sh(pid, line, check=True):
    command = ["nsenter", f"--net=/proc/{pid}/ns/net", "sh", "-ec", line]
    done = subprocess.run(command, capture_output=True, text=True, timeout=BOOT_S)
    assert not (check and done.returncode), done.stdout + done.stderr
    return done.stdout


def until(holds, what):
    wait_until(holds, 2 * PATIENCE_S, what, poll_s=2.0)


@pytest.fixture
def call(two_hosts):
    client = Client(two_hosts.environment["LUC_SOCKET"])
    return lambda request: client.call(request, answer_timeout_s=BOOT_S)


@pytest.fixture
def office(two_hosts):
    """A switch with a client, in one namespace. The hosts' interfaces to it are down."""
    holder = ["unshare", "--net", "sh", "-c", "echo; exec cat"]
    with subprocess.Popen(holder, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as switch:
        switch.stdout.readline()
        sh(switch.pid, "ip link add switch up type bridge mcast_snooping 0")
        for host, name in (("h1", "eth2"), ("h2", "ens9")):
            peer = f"peer name {name} netns {holder_pid(two_hosts.name, host)}"
            sh(switch.pid, f"ip link add {host} up master switch type veth {peer}")
        yield switch.pid
        two_hosts.attempt("lan", "rm", "office")
        sh(switch.pid, "ip link del h1; ip link del h2")


def test_all_hosts_get_a_lan_or_none_does(office, two_hosts, call):
    lab = two_hosts
    h1, h2 = (holder_pid(lab.name, host) for host in ("h1", "h2"))

    def bridged(lan):
        return [f"lucl-{lan}" in sh(pid, "ip link") for pid in (h1, h2)]

    def states():
        return [host.state for host in call(requests.Lans("office"))[0].hosts]

    for request, said in (
        (requests.AddLan("Office", "eth2"), "cannot be the name"),
        (requests.AddLan("office", "eth 2"), "cannot be the interface"),
        (requests.AddLan("office", "eth2", 4095), "no VLAN id"),
        (requests.AddLan("office", "eth2", site="mars"), "no host is in the site"),
        (requests.AddLan("office", "eth2", hosts={"h9": "eth2"}), "h9"),
        (requests.AddLan("office", "eth1"), "already carries the LAN lab"),
        (requests.AddLan("office", "eth2"), "h2: this host has no interface eth2"),
        (requests.RemoveLan("lab"), "is configured on h1"),
    ):
        with pytest.raises(LucError, match=said):
            call(request)
    assert bridged("office") == [False, False]
    assert "eth2" not in sh(h1, "ip link show up")

    sh(
        h2,
        "nft 'table arp shut { chain in { type filter hook input priority 0; iifname lucl-main drop; }; }'",
    )
    with pytest.raises(LucError, match=r"h2: .* rolled back"):
        call(requests.AddLan("main", "eth0"))
    sh(h2, "nft delete table arp shut")
    until(lambda: bridged("main") == [False, False], "the rollback")
    lab_together(lab_state(lab.name))

    stop_agent(lab.name, "h2")
    print(lab.luc("lan", "add", "office", "--interface", "eth2", "--interface", "h2=ens9"))
    assert states() == ["ready", "unreachable"]
    start_agent(lab.name, "h2")
    until(lambda: states() == ["ready", "ready"], "h2 following")
    print(lab.luc("lan", "ls"))
    with pytest.raises(LucError, match="exists, with vlan none"):
        call(requests.AddLan("office", "eth2", 20))
    call(requests.RemoveLan("office"))
    assert (bridged("office"), bridged("lab")) == ([False, False], [True, True])


def test_dnsmasq_and_keepalived_serve_a_client_through_a_migration(office, lab, call):
    def guest(number, line):
        (ran,) = call(requests.Exec(f"{lab.ve}.web{number}", line, BOOT_S))
        assert ran.code == 0 or line == "true", ran
        return ran

    def lease():
        return sh(office, "busybox udhcpc -qn -i switch -t 5 -T 1 -s /bin/true 2>&1", check=False)

    def served_by(number):
        return f"10.0.0.{number}" in sh(office, "busybox nslookup -type=a who.test 192.0.2.1", check=False)

    def drops():
        return {drop.kind: drop for drop in call(requests.Info("web1")).drops or ()}

    call(OFFICE)
    image = lab.image(quick_disks() / "bios")
    lab.run(image=image, memory_mib=256, count=2, lan="office", address="192.0.2.11/24")
    for number, dhcp in ((1, "-F 192.0.2.100,192.0.2.100"), (2, "")):
        wait_until(lambda n=number: guest(n, "true").code == 0, BOOT_S, "the boot", poll_s=3.0)
        guest(number, SERVICES.format(n=number, dhcp=dhcp))
    with pytest.raises(LucError, match="is used by"):
        call(requests.RemoveLan("office"))
    assert "obtained" not in lease()
    until(lambda: {"server", "mac"} <= drops().keys(), "the report of drops")
    print(said := lab.luc("info", "web1"))
    assert f"drops frames from the MAC address {VRRP_MAC}" in said
    lab.luc(*shlex.split(drops()["mac"].command)[1:])
    lab.luc("set", "web2", "--nic", "1,filter=false")
    assert not drops()
    until(lambda: "192.0.2.100 obtained" in lease(), "a lease")
    sh(office, "ip address add 192.0.2.100/24 dev switch")
    until(lambda: "192.0.2.1/" not in guest(2, "ip -4 address").out and served_by(1), "one master")

    # A silent station behind the guest: only its new host can announce it.
    silent = "52:54:00:00:00:99"
    frame = f"bytes.fromhex('ffffffffffff{silent.replace(':', '')}88b5') + bytes(46)"
    guest(1, f"""python3 -SIc "import _socket; _socket.socket(17, 3).sendto({frame}, ('eth0', 0))" """)
    there = "h2" if call(requests.Info("web1")).row.node == "h1" else "h1"
    answers = []
    with ThreadPoolExecutor() as pool:
        migration = pool.submit(lab.luc, "migrate", "web1", there)
        while not wait([migration], 0.3).done:
            answers.append(served_by(1))
        print(migration.result(), f"{sum(answers)} of {len(answers)} queries answered")
    assert any(answers)
    for mac in (VRRP_MAC, silent):
        until(lambda mac=mac: f"{mac} dev {there} " in sh(office, "bridge fdb"), f"the switch learning {mac}")
    until(lambda: served_by(1) and "192.0.2.100 obtained" in lease(), "service from the new host")
    guest(1, "kill $(cat /run/keepalived.pid)")
    until(lambda: served_by(2), "the VRRP failover")


def test_a_vlan_on_a_parent_that_is_down(lab, tmp_path):
    """In a guest, because Debian's kernel is sure to have VLANs."""
    package = Path(lucos.__file__).parent
    with zipfile.ZipFile(tmp_path / "vlans.zip", "w", zipfile.ZIP_DEFLATED) as program:
        program.writestr("__main__.py", VLANS)
        program.writestr("lucos/__init__.py", "")
        for file in (
            *package.glob("common/*.py"),
            *package.glob("hostnet/*.py"),
            *package.glob("compat/*.py"),
        ):
            program.write(file, file.relative_to(package.parent))
    lab.run(image=lab.image(quick_disks() / "bios"), memory_mib=256)
    lab.sh("modprobe -a veth 8021q bridge")
    lab.luc("cp", str(tmp_path / "vlans.zip"), f"{lab.ve}:/run/vlans.zip")
    lab.sh("python3 /run/vlans.zip")
