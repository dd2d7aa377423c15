"""A client outside three stock servers reaches a Debian guest, whatever happens: `make test-servers-debian`.

The tests follow each other on the same machines. The client is the network namespace of their switch.
"""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import pairwise

from machines import NETWORK, run, wait_until

from guests.debian_disk import bios_disk
from lucos.api import requests
from servers import Servers, figures

STAYING, WEB, ECHO = (f"{NETWORK}.{number}" for number in (50, 60, 61))
UUID = "8c6bdc1e-0c1f-4d1c-9c43-0d6b1d7c2f11"
VE = f"""
[ve]
name = "site"
image = "mini"

[[vm]]
name = "web"
image = "debian"
cpu = 1
cpu_max = 2
memory_mib = 512
memory_max_mib = 1024
limits = {{ cpu_shares = 200, disk_iops = 5000 }}
mac = "00:50:56:aa:bb:01"
uuid = "{UUID}"

[[vm.card]]
lan = "office"
address = "{WEB}/24"
mac = "00:50:56:aa:bb:02"

[[vm.card]]

[[vm]]
name = "echo"
lan = "office"
address = "{ECHO}/24"

[network]
subnet = "10.1.0.0/24"

[[publish]]
port = 8000
to = "web"

[[publish]]
port = 7
to = "echo"
address = "{STAYING}"

[cloud-init]
ssh_keys = ["key.pub"]
"""
# A download without an end: a numbered line every 20 ms.
LINES = (
    "import itertools, time\nfor n in itertools.count(): print(n, 'x' * 999, flush=True), time.sleep(0.02)"
)
DOWNLOAD = f"python3 -c {shlex.quote(LINES)}"
CALL = """
import socket, sys
with socket.create_connection((sys.argv[1], 7), timeout=0.5) as peer:
    peer.sendall(b"?")
    assert peer.recv(1) == b"?"
"""
# Claims the echo's address, under its own MAC address and under the echo's. Then plays the router.
IMPOSTOR = """
import socket, struct, sys
device, address, mac = sys.argv[1], socket.inet_aton(sys.argv[2]), bytes.fromhex(sys.argv[3].replace(":", ""))
wire = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
wire.bind((device, 0x0806))
for sender in (wire.getsockname()[4], mac):
    arp = bytes.fromhex("08060001080006040001") + sender + address + bytes(6) + address
    wire.send(b"\\xff" * 6 + sender + arp + b"forged")
router = socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6)
router.sendto(struct.pack("!B15x", 134) + b"forged", ("ff02::1", 0, 0, socket.if_nametoindex(device)))
for port, text in ((67, b"forged"), (69, b"that was all")):
    server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    server.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
    server.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, device.encode())
    server.bind(("", port))
    server.sendto(text, ("255.255.255.255", 68))
    server.close()
"""


def fetch(servers: Servers, address: str, port: int) -> list[str]:
    return servers.outside("bash", "-c", f"exec cat </dev/tcp/{address}/{port}")


def answers(servers: Servers, address: str) -> bool:
    call = servers.outside(sys.executable, "-S", "-c", CALL, address)
    return subprocess.run(call, capture_output=True, check=False).returncode == 0


def seconds_until_reached(servers: Servers, *addresses: str) -> float:
    began_s = time.monotonic()
    wait_until(lambda: all(answers(servers, a) for a in addresses), 90.0, f"an answer at {addresses}")
    return time.monotonic() - began_s


def in_web(servers: Servers, line: str) -> str:
    return servers.luc("h1", "exec", "web", shlex.quote(line))


def serve(servers: Servers, port: int, command: str) -> None:
    in_web(servers, f"systemd-run systemd-socket-activate -l 0.0.0.0:{port} --accept --inetd {command}")
    in_web(servers, f"until ss -ltn | grep -q :{port}; do sleep 0.2; done")


def apply(servers: Servers, text: str) -> str:
    (servers.machines["h1"].root / "root/site.luc").write_text(text)
    return servers.luc("h1", "apply site.luc --yes")


def move(servers: Servers, vm: str) -> None:
    to = next(name for name in servers.machines if name != servers.where()[vm])
    servers.luc("h1", "migrate", vm, to, timeout_s=400.0)
    assert servers.where()[vm] == to


@contextmanager
def downloading(way: str, command: list[str]) -> Iterator[list[tuple[float, bytes]]]:
    """Lines come before the block and after it, and none is missing."""
    heard: list[tuple[float, bytes]] = []
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as client:
        reader = threading.Thread(target=heard.extend, args=(((time.monotonic(), x) for x in client.stdout),))
        reader.start()
        try:
            wait_until(lambda: bool(heard), 120.0, f"a download by {way}")
            yield heard
            count = len(heard) + 50
            wait_until(lambda: len(heard) > count, 60.0, f"more of the download by {way}")
        finally:
            for child in run("cat", f"/proc/{client.pid}/task/{client.pid}/children").split():
                run("kill", child)  # nsenter passes no signal on
            client.kill()
            reader.join()
    assert [int(line.split()[0]) for _, line in heard[:count]] == list(range(count))
    silence_s = max(later - earlier for (earlier, _), (later, _) in pairwise(heard))
    figures.append(f"download by {way}: longest silence {silence_s:.1f} s")


def test_servers_offer_the_lan_by_which_they_talk(servers: Servers) -> None:
    lan, h1 = "--lan office=host0", servers.machines["h1"]
    join = re.findall(r"luc (join \S+ \S+)", servers.luc("h1", "init", lan))[-1]
    for name in ("h2", "h3"):
        servers.luc(name, join, lan)
    run("cp", "--sparse=always", bios_disk(), h1.root / "root/real.raw")
    servers.luc("h1", "image import debian.qcow2 --name mini")
    servers.luc("h1", "image import real.raw --name debian", timeout_s=600.0)
    h1.sh("ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519 && cp .ssh/id_ed25519.pub key.pub")
    (h1.root / "root/site.luc").write_text(VE)
    assert STAYING in servers.luc("h1", "run site.luc")
    seconds_until_reached(servers, STAYING, ECHO)
    console = servers.machines[servers.where()["site.web"]].root / "var/lib/luc/console/site.web.log"
    try:
        while not re.search(rb"Cloud-init .* finished", seen := console.read_bytes()):
            wait_until(lambda: console.stat().st_size != len(seen), 600.0, "more output of the guest's boot")
    finally:
        print(console.read_text(errors="replace")[-8000:])
    assert UUID in in_web(servers, "cat /sys/class/dmi/id/product_uuid")
    cards = in_web(servers, "ip -br link")
    assert re.search(r"eth0 +UP +00:50:56:aa:bb:01.*eth1 +UP +00:50:56:aa:bb:02.*DOWN +06:", cards, re.DOTALL)


def test_downloads_go_on_while_the_vm_moves(servers: Servers) -> None:
    serve(servers, 8000, DOWNLOAD)
    ways = {
        "published port": fetch(servers, servers.machines[servers.where()["site.web"]].address, 8000),
        "LAN address": fetch(servers, WEB, 8000),
        "luc ssh": servers.machines["h1"].command("luc", "ssh", "debian@web", DOWNLOAD),
    }
    with ExitStack() as stack:
        for way, command in ways.items():
            stack.enter_context(downloading(way, command))
        move(servers, "site.web")


def test_an_impostor_harms_nobody(servers: Servers) -> None:
    """The switch sees broadcasts of both networks, those of the VE inside VXLAN."""
    echo = servers.client("h1").call(requests.Info("site.echo")).spec
    inside = echo.interface.addresses[0].partition("/")[0]
    for claim in (f"eth0 {inside} {echo.interface.mac}", f"eth1 {ECHO} {echo.lan.mac}"):
        with servers.listening() as capture:
            in_web(servers, f"python3 -c {shlex.quote(IMPOSTOR)} {claim}")
            wait_until(lambda: b"that was all" in capture.read_bytes(), 30.0, "its one honest packet")
        assert b"forged" not in capture.read_bytes()
    seconds_until_reached(servers, STAYING, ECHO)


def test_connections_come_back_after_others_changed_the_network(servers: Servers) -> None:
    for line in ("nft flush ruleset", "systemctl restart systemd-networkd", "networkctl reconfigure host0"):
        for machine in servers.machines.values():
            machine.sh(line)
        figures.append(f"{line}: reached after {seconds_until_reached(servers, STAYING, ECHO):.1f} s")
        servers.wait_calm()
        seconds_until_reached(servers, STAYING, ECHO)


def test_the_doctor_names_the_line_that_opens_a_firewall(servers: Servers) -> None:
    chain = "add chain ip filter FORWARD { type filter hook forward priority 0; policy drop; }"
    for machine in servers.machines.values():
        machine.sh(f"nft 'add table ip filter; {chain}'")
    assert not answers(servers, STAYING)
    for machine in servers.machines.values():
        machine.sh("; ".join(re.findall(r"nft insert [^']*'[^']*'", machine.sh("luc doctor || true"))))
    seconds_until_reached(servers, STAYING, ECHO)


def test_rules_close_a_vm_to_its_lan(servers: Servers) -> None:
    for rule, reached in ((f"tcp/7 from {WEB}", False), (f"tcp/7 from {NETWORK}.254", True)):
        apply(servers, VE.replace('name = "echo"', f'name = "echo"\nallow = ["{rule}"]'))
        wait_until(lambda: answers(servers, ECHO) is reached, 30.0, rule)  # noqa: B023


def test_the_guest_grows_and_its_limits_move_with_it(servers: Servers) -> None:
    def grown() -> bool:
        cpus, memory_kib = re.findall(r"\d+", in_web(servers, "nproc; grep MemTotal /proc/meminfo"))
        return f"cpu = {cpus}" in larger and int(memory_kib) > 640 * 1024

    def host(line: str) -> str:
        return servers.machines[servers.where()["site.web"]].sh(line)

    larger = VE.replace("cpu = 1", "cpu = 2").replace("512", "768")
    if "type='kvm'" not in host("virsh dumpxml site.web"):
        assert "without KVM, a running VM gets no more CPUs" in apply(servers, larger)
        larger = VE.replace("512", "768")
    apply(servers, larger.replace("disk_iops = 5000", "cpu_pct = 80, disk_mibps = 2, network_mbps = 8"))
    wait_until(grown, 90.0, "more CPUs and memory in the guest")
    move(servers, "site.web")
    assert grown()
    assert re.search(r"global_quota *: 80000", host("virsh schedinfo site.web"))
    assert re.search(r"total_bytes_sec *: 2097152", host("virsh blkdeviotune site.web vda"))
    assert "limit rate over 1000000 bytes/second" in host("nft list table bridge luc_rate")
    read = in_web(servers, "dd if=/dev/vda of=/dev/null bs=256k count=40 iflag=direct 2>&1").split(", ")[-1]
    serve(servers, 8001, "head -c 15000000 /dev/zero")
    began_s = time.monotonic()
    mbps = 8e-6 * len(run(*fetch(servers, WEB, 8001), timeout=200)) / (time.monotonic() - began_s)
    figures.append(f"with limits of 2 MiB/s and 8 Mbit/s: {read.strip()}, {mbps:.1f} Mbit/s")
    apply(servers, larger.replace("cpu_shares = 200, disk_iops = 5000", ""))
    assert "80000" not in host("virsh schedinfo site.web")
    assert "2097152" not in host("virsh blkdeviotune site.web vda")
    wait_until(lambda: "luc_rate" not in host("nft list tables"), 30.0, "no limit of the network")


def test_another_server_takes_the_address_of_one_without_power(servers: Servers) -> None:
    servers.luc("h1", "kill web --yes")
    (holder,) = (m for m in servers.machines.values() if f"{STAYING}/" in m.sh("ip -br address"))
    if servers.where()["site.echo"] == holder.name:
        move(servers, "site.echo")
    holder.cut()
    figures.append(f"{holder.name} lost power: reached after {seconds_until_reached(servers, STAYING):.1f} s")
    holder.start()
    holder.wait()
    servers.wait_calm()


def test_the_first_server_is_lost_permanently_and_takes_nothing_with_it(servers: Servers) -> None:
    def on_disk() -> str:
        return h2.sh("luc exec db cat /disk/note || true")

    h2 = servers.machines["h2"]
    text = '[ve]\nname = "safe"\nimage = "mini"\ndurability = "replicated"\n[[vm]]\nname = "db"\n'
    (h2.root / "root/safe.luc").write_text(text + '[reliability]\nrestart = "on-failure"\n')
    servers.luc("h2", "run safe.luc")
    h2.sh("until luc exec db true; do :; done")
    if servers.where()["safe.db"] != "h1":
        servers.luc("h2", "migrate db h1")
    servers.luc("h2", "exec db 'echo flushed >/disk/note && sync /disk/note /disk'")
    cut_s = time.monotonic()
    servers.machines["h1"].cut()
    wait_until(lambda: "flushed" in on_disk(), 180.0, "db with its data on another server")
    figures.append(f"h1 lost power: a replicated disk was read {time.monotonic() - cut_s:.0f} s later")
    for line in ("stop safe", "start safe", "image export mini other.qcow2", "image import other.qcow2"):
        servers.luc("h2", line)
    for line in ("image clone other third", "launch third new --memory 96m", "checkpoint new"):
        servers.luc("h3", line)
    wait_until(lambda: "flushed" in on_disk(), 180.0, "db with its data after a stop")
