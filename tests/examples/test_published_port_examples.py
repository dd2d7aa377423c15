"""docs/how-to/networking.md: the nearest VM, UDP and IPv6, with real guests in a lab of two sites."""

import subprocess
import sys
from pathlib import Path

import pytest
from reader import save, sh

from lucos.lab import lab_shell_argv
from lucos.lab.processes import PATIENCE_S, wait_until

PAGE = "how-to/networking.md"
# For each line of its input it has an echo on each of its flows, which it opens once.
TALK = """
import socket, sys
flows = []
for address in sys.argv[1:]:
    for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
        flows.append(socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, kind))
        flows[-1].settimeout(1 if kind == socket.SOCK_DGRAM else 300)
        flows[-1].connect((address, 7))
def echoes(flow, word):
    try:
        flow.send(word)
        return flow.recv(99) == word
    except TimeoutError:
        return False
for line in sys.stdin.buffer:
    print(sum(any(echoes(flow, line) for _ in range(300)) for flow in flows), flush=True)
"""


def on(host, line):
    return sh(f"echo '{line}' | luc lab shell {host}").strip()


def answers(host, address):
    return on(host, f"busybox nc {address} 80 </dev/null 2>&1 || true")


@pytest.mark.lab
def test_the_nearest_vm_answers_and_udp_and_ipv6_go_on_through_a_move(lab_name):
    save(PAGE, "toml ve", '"twins"', "twins.luc")
    sh("luc image build mini")
    sh("luc lab up --nodes 2 --sites 2 --rtt-ms 20")
    sh("luc run twins.luc")
    said = sh("luc launch mini echo --publish 7 --publish 7/udp --ipv6")
    assert "7/udp leads to port 7 of echo, also by IPv6" in said
    for ve in ("twins", "echo"):
        wait_until(lambda: "error" not in sh(f"luc exec --each {ve} true || true"), PATIENCE_S, "a boot")  # noqa: B023
    sh("luc exec --each twins 'nc -ll -p 80 -e /bin/hostname >/dev/null 2>&1 &'")
    for host, address, vm in (("h1", "10.77.1.1", "twins.web1"), ("h2", "10.77.2.2", "twins.web2")):
        wait_until(lambda: all(answers(host, address) == vm for _ in range(3)), PATIENCE_S, vm)  # noqa: B023
    sh("luc exec web2 'killall nc'")
    wait_until(lambda: answers("h2", "10.77.2.2") == "twins.web1", PATIENCE_S, "the VM at the other site")

    for number in (1, 2):  # the hosts of a lab have no IPv6
        address = f"ip address add 2001:db8::{number}/64 dev eth0 nodad"
        on(f"h{number}", f"echo 0 >/proc/sys/net/ipv6/conf/eth0/disable_ipv6 && {address}")
    Path("talk.py").write_text(TALK)
    line = f"exec {sys.executable} {Path('talk.py').absolute()} 10.77.1.1 2001:db8::1"
    pipe = subprocess.PIPE
    with subprocess.Popen([*lab_shell_argv(lab_name, "h2"), "-c", line], stdin=pipe, stdout=pipe) as client:
        for host in ("h1", "h2", "h1"):
            sh(f"luc migrate echo.echo {host}")
            client.stdin.write(f"{host}\n".encode())
            client.stdin.flush()
            assert client.stdout.readline() == b"4\n"

    assert "port 4789/udp is taken by LUC OS" in sh("luc launch mini thief --publish 4789/udp", 5)
