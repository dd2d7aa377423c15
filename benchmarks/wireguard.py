"""What VMs on two sites carry, beside VXLAN over WireGuard set up by hand: `python -m benchmarks.wireguard`.

Root only, two minutes; the machine has to be idle. Hosts and guests are network namespaces of this program's
own. The ways take turns, and send for as long each time. Nothing is asserted.
"""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

sys.path.append(str(Path(__file__).parents[1] / "tests"))

from hostnet.namespaces import ip, machine, python, reaches
from lucos.hostnet.wireguard import userspace_program
from lucos.lab.processes import PATIENCE_S, wait_until
from support.routed_sites import Site, federate, share_network
from support.sites import Host

TURNS, TURN_S = int(os.environ.get("LUC_BENCH_ROUNDS", "21")), 1.0
MTU, OLD_MTU = 1370, 1450

_SINK = """
import socket
server, buffer = socket.create_server(("", 5001)), bytearray(1 << 20)
print("up", flush=True)
while True:
    with server.accept()[0] as caller:
        while caller.recv_into(buffer): pass
"""
_SEND = """
import socket, sys, time
block, sent = bytes(1 << 16), 0
with socket.create_connection((sys.argv[1], 5001), 30) as sink:
    began_s = time.monotonic()
    while time.monotonic() < began_s + float(sys.argv[2]):
        sent += sink.send(block)
    sink.shutdown(socket.SHUT_WR)
    sink.recv(1)
print(sent * 8 / (time.monotonic() - began_s) / 1e6)
"""
_BY_HAND = """
ip link add wg0 type wireguard 2>/dev/null || {program} wg0 >/dev/null 2>&1
wg set wg0 private-key {keys}/{me} listen-port 51820 peer "$(wg pubkey <{keys}/{other})" \\
    allowed-ips 10.9.0.{other} endpoint 10.0.0.{other}:51820
ip address add 10.9.0.{me}/24 dev wg0
ip link set wg0 mtu 1420 up
ip link add vx0 mtu {mtu} type vxlan id 1 local 10.9.0.{me} remote 10.9.0.{other} dstport 4789
ip link add br0 type bridge
ip link set br0 up
ip link set vx0 master br0 up
ip link set vm{me} mtu {mtu} master br0 up
"""


def ours(stack: ExitStack, folder: Path, first: int, mtu: int) -> list[int]:
    """Two hosts of a LUC on two sites; their guests."""
    hosts = [Host(stack, folder, n, f"site{n}", f"10.0.0.{n}/24") for n in (first, first + 1)]
    for host in hosts:
        ip(f"link set {host.name} master wan\n")
        host.know(hosts, mtu)
    for host in hosts:
        host.wait_for_peers(1)
    return [host.guest(mtu) for host in hosts]


def relayed(stack: ExitStack, folder: Path) -> list[int]:
    """The guests of two autonomous sites behind NAT."""
    shops = [Site(stack, folder, f"shop{n}", n, hidden=True) for n in (2, 3)]
    federate(Site(stack, folder, "hq", 1), *shops)
    share_network(*shops, mtu=MTU)
    return [shop.guest for shop in shops]


def by_hand(stack: ExitStack, folder: Path, first: int) -> list[int]:
    guests = []
    for me in (first, first + 1):
        (folder / str(me)).write_bytes(subprocess.check_output(["wg", "genkey"]))
    for me, other in ((first, first + 1), (first + 1, first)):
        host = Host(stack, folder, me, "", f"10.0.0.{me}/24", old=True)
        guests.append(machine(stack, f"vm{me}", f"{host.guest_address}/24"))
        ip(f"link set eth0 mtu {MTU}\n", guests[-1])
        ip(f"link set {host.name} master wan\nlink set vm{me} netns {host.pid}\n")
        host.sh(_BY_HAND.format(program=userspace_program(), keys=folder, me=me, other=other, mtu=MTU))
    return guests


def measure(stack: ExitStack) -> None:
    folder = Path(stack.enter_context(TemporaryDirectory()))
    ip("link add wan type bridge\nlink set wan up\n")
    ways = {
        "by hand": (by_hand(stack, folder, 1), "10.1.0.3"),
        "LUC OS": (ours(stack, folder, 3, MTU), "10.1.0.5"),
        f"LUC OS, guests with an MTU of {OLD_MTU}": (ours(stack, folder, 5, OLD_MTU), "10.1.0.7"),
        "LUC OS, through a relay": (relayed(stack, folder), "10.1.0.3"),
    }
    for name, ((sender, guest), to) in ways.items():
        wait_until(partial(reaches, sender, to), PATIENCE_S, f"a handshake, {name}")
        sink = stack.enter_context(python(guest, _SINK))
        stack.callback(sink.kill)
        assert sink.stdout
        sink.stdout.readline()
    rates: dict[str, list[float]] = {name: [] for name in ways}
    for _ in range(TURNS):
        for name, ((guest, _), to) in ways.items():
            rates[name].append(float(python(guest, _SEND, to, str(TURN_S)).communicate()[0]))
    for name, found in rates.items():
        ratio = median(rate / hand for rate, hand in zip(found, rates["by hand"], strict=True))
        print(f"{name}: {median(found):.0f} Mbit/s, {ratio:.2f} of the link by hand")


if __name__ == "__main__":
    if "apart" not in sys.argv:
        apart = ["unshare", "--net", "--pid", "--kill-child", "--mount-proc"]
        os.execvp("unshare", [*apart, sys.executable, "-m", "benchmarks.wireguard", "apart"])
    with ExitStack() as everything:
        measure(everything)
