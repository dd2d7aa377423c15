"""A host whose interface becomes the port of a bridge stays reachable: in namespaces of the test's own."""

from __future__ import annotations

import os

import pytest

from hostnet.namespaces import run_apart


@pytest.mark.skipif(os.geteuid() != 0, reason="makes network namespaces")
def test_a_host_stays_reachable_whatever_becomes_of_its_interface() -> None:
    run_apart(__file__)


if __name__ == "__main__":
    import subprocess
    import sys
    from contextlib import ExitStack
    from pathlib import Path
    from tempfile import TemporaryDirectory

    from hostnet.namespaces import ip, machine, python, reaches
    from lucos.hostnet import lan_bridges
    from lucos.hostnet.lan_bridges import arrange, presence, settled

    # One connection that is there all the time, as an administrator's is.
    TALK = """
import socket, sys
with socket.create_connection(("10.0.0.1", 22), timeout=600) as peer:
    lines = peer.makefile("rw")
    print("connected", flush=True)
    for line in sys.stdin:
        lines.write(line); lines.flush()
        print(lines.readline(), end="", flush=True)
"""
    ECHO = """
import socket
with socket.create_server(("0.0.0.0", 22)) as server:
    print("listening", flush=True)
    peer, _ = server.accept()
    lines = peer.makefile("rw")
    for line in lines:
        lines.write(line); lines.flush()
"""

    def main(stack: ExitStack) -> None:
        folder = Path(stack.enter_context(TemporaryDirectory()))
        lan_bridges._NETWORKD = folder / "network"  # not that of this machine
        os.umask(0o077)  # the agent's
        ip("link set lo up\n")
        admin = machine(stack, "eth1", "10.0.0.9/24")
        guest = machine(stack, "eth2", "198.51.100.2/24")
        ip(
            "address add 10.0.0.1/24 brd + dev eth1\naddress add fd00::1/64 dev eth1 nodad\n"
            "route add default via 10.0.0.9 dev eth1\nroute add 198.18.0.0/15 via 10.0.0.9 metric 50\n"
        )
        here = presence("eth1")
        assert len(here.addresses) == len(here.routes) == 2
        server, caller = stack.enter_context(python(0, ECHO)), None
        assert server.stdout
        assert server.stdout.readline() == "listening\n"
        caller = stack.enter_context(python(admin, TALK))
        stack.callback(server.kill)
        stack.callback(caller.kill)
        assert caller.stdin
        assert caller.stdout
        assert caller.stdout.readline() == "connected\n"

        def still_connected() -> bool:
            assert caller.stdin
            assert caller.stdout
            caller.stdin.write("still here\n")
            caller.stdin.flush()
            return caller.stdout.readline() == "still here\n"

        # Frames of a bridge get nowhere, as where a switch allows one MAC address only.
        shut = "table bridge shut { chain frames { type filter hook output priority 0; drop; }; }"
        subprocess.run(["nft", shut], check=True)
        lan_bridges.TRIAL_S = 1.0
        (why, _), *_ = arrange({"office": "eth1"}).values()
        assert "10.0.0.9 did not answer within 1 s: the change was rolled back" in why
        assert presence("eth1") == here
        assert still_connected()
        subprocess.run(["nft", "delete table bridge shut"], check=True)

        lans = {"office": "eth1", "dmz": "eth2"}
        assert arrange(lans) == {}
        assert presence("lucl-office") == here
        assert settled(lans)
        told = folder / "network/0-luc-eth1.network"
        assert "Name=eth1\n[Link]\nUnmanaged=yes" in told.read_text()
        assert (told.stat().st_mode & 0o777, told.parent.stat().st_mode & 0o777) == (0o644, 0o755)
        assert still_connected()
        assert not any(presence("lucl-dmz")), "a host is not on a LAN where it was not before"
        # Nor does it answer there for an address that it has elsewhere.
        ask = "import socket; socket.create_connection(('10.0.0.1', 22), timeout=1)"
        inside = ["nsenter", f"--net=/proc/{guest}/ns/net"]
        subprocess.run([*inside, "ip", "route", "add", "10.0.0.1", "dev", "eth0"], check=True)
        subprocess.run([*inside, sys.executable, "-c", ask], check=False, capture_output=True)
        assert b"lladdr" not in subprocess.check_output([*inside, "ip", "neigh", "show", "10.0.0.1"])
        # Somebody configures the host's network again.
        ip("link set eth1 nomaster\naddress add 10.0.0.1/24 brd + dev eth1\n")
        assert not settled(lans)
        assert arrange(lans) == {}
        assert presence("lucl-office") == here
        assert still_connected()

        # A bridge that the administrator made is used as it is.
        ip("link add br0 type bridge\nlink set br0 up\naddress add 198.51.100.1/24 dev br0\n")
        assert arrange({"office": "eth1", "dmz": "br0"}) == {}
        ip("link set eth2 master lucl-dmz\n")
        assert reaches(guest, "198.51.100.1")
        (why, hint), *_ = arrange({"office": "eth1", "dmz": "eth7"}).values()
        assert why == "this host has no interface eth7"
        assert "eth1" in hint

        # A LAN that is named no more gives the interface back.
        assert arrange({}) == {}
        assert presence("eth1") == here
        assert not any((folder / "network").iterdir())
        assert still_connected()

    with ExitStack() as everything:
        main(everything)
