"""What a published port carries beside a plain DNAT rule: `python -m benchmarks.ports`.

Root only, a minute; the machine has to be idle. A client and a guest are network namespaces of this
program's own. The two ways take turns, and send for as long each time. Nothing is asserted.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import time
from contextlib import ExitStack
from statistics import median

from lucos.actors import Message
from lucos.actors.links import Arrange, Arranged, Passing, Segment
from lucos.hostnet.links import LinuxLinks
from lucos.hostnet.programs import run
from lucos.lab.processes import wait_until

TURNS, TURN_S = 21, 1.0
PLAIN, PUBLISHED = 1000, 1001
HOST = "10.0.0.1"

_SINK = """
import socket, threading
def hear(caller):
    buffer = bytearray(1 << 20)
    while caller.recv_into(buffer): pass
server = socket.create_server(("", 5001))
print("up", flush=True)
while True:
    threading.Thread(target=hear, args=(server.accept()[0],), daemon=True).start()
"""
_SEND = """
import socket, sys, time
block, sent = bytes(1 << 20), 0
with socket.create_connection((sys.argv[1], int(sys.argv[2])), 5) as sink:
    until_s = time.monotonic() + float(sys.argv[3])
    while time.monotonic() < until_s:
        sent += sink.send(block)
print(sent)
"""
_PLAIN = f"""table ip plain {{
  chain to {{
    type nat hook prerouting priority dstnat
    tcp dport {PLAIN} dnat to 10.2.0.2:5001
  }}
}}
"""


def machine(stack: ExitStack, *ports: tuple[str, str, str]) -> list[str]:
    """A namespace with these devices (name here, name there, address); how to run a program there."""
    process = stack.enter_context(subprocess.Popen(["unshare", "--net", "sleep", "infinity"]))
    stack.callback(process.kill)
    here, there = os.readlink("/proc/self/ns/net"), f"/proc/{process.pid}/ns/net"
    wait_until(lambda: os.readlink(there) != here, 5.0, "a namespace")
    inside = ["nsenter", f"--net={there}"]
    for port, name, address in ports:
        ip(f"link add {port} type veth peer name {name} netns {process.pid}\nlink set {port} up")
        ip(f"link set {name} up\naddress add {address} dev {name}", *inside)
    return inside


def ip(commands: str, *inside: str) -> None:
    subprocess.run([*inside, "ip", "-batch", "-"], input=f"{commands}\n", text=True, check=True)


async def measure(stack: ExitStack) -> None:
    answers: asyncio.Queue[Message] = asyncio.Queue()
    links = LinuxLinks(lambda _, message: answers.put_nowait(message))
    client = machine(stack, ("client", "eth0", "10.0.0.9/24"))
    ip(f"link set lo up\naddress add {HOST}/24 dev client")
    segment = Segment(1, 1450, host="10.1.0.254/24")
    port = Passing(PUBLISHED, ("10.1.0.2:5001",))
    links.receive(Arrange(1, HOST, (segment,), (HOST,), (port,), ves={segment.network: "shop"}), "here")
    assert await answers.get() == Arranged(1)
    while "luc_traffic" not in (await run("nft", "list", "tables"))[0]:  # the counting is part of the cost
        await asyncio.sleep(0.05)
    await links.close()
    guest = machine(stack, ("vm", "eth0", "10.1.0.2/24"), ("plain", "eth1", "10.2.0.2/24"))
    ip("link add bridge type bridge\nlink set bridge up\naddress add 10.2.0.1/24 dev bridge")
    ip("link set plain master bridge mtu 1450\nlink set vm master luc-1 mtu 1450")
    ip("link set eth0 mtu 1450\nlink set eth1 mtu 1450\nroute add default via 10.2.0.1", *guest)
    subprocess.run(["nft", "-f", "-"], input=_PLAIN, text=True, check=True)
    sink = stack.enter_context(
        subprocess.Popen([*guest, sys.executable, "-c", _SINK], stdout=subprocess.PIPE)
    )
    stack.callback(sink.kill)
    assert sink.stdout
    sink.stdout.readline()
    rates: dict[int, list[float]] = {PLAIN: [], PUBLISHED: []}
    for _ in range(TURNS):
        for port, found in rates.items():
            began_s = time.monotonic()
            command = [*client, sys.executable, "-c", _SEND, HOST, str(port), str(TURN_S)]
            sent = int(subprocess.run(command, capture_output=True, text=True, check=True).stdout)
            found.append(sent * 8 / TURN_S / 1e9)
            assert time.monotonic() - began_s < 10 * TURN_S
    ratio = median(ours / plain for plain, ours in zip(*rates.values(), strict=True))
    print(f"plain DNAT {median(rates[PLAIN]):.1f} Gbit/s, published port {median(rates[PUBLISHED]):.1f}")
    print(f"a published port carries {ratio:.0%} of what the plain rule does")


if __name__ == "__main__":
    if "apart" not in sys.argv:
        os.execvp("unshare", ["unshare", "--net", sys.executable, "-m", "benchmarks.ports", "apart"])
    with ExitStack() as everything:
        asyncio.run(measure(everything))
