"""A host of another cell gets only the frames of a shared network through real WireGuard."""

import os

import pytest

from hostnet.namespaces import ip, reaches, run_apart, within


@pytest.mark.skipif(os.geteuid() != 0, reason="makes network namespaces")
@pytest.mark.slow
@pytest.mark.parametrize("address", ["10.0.0.{}/24", "fd00::{}/64"])
def test_a_foreign_peer_reaches_the_shared_network_and_nothing_else(address, monkeypatch):
    monkeypatch.setenv("HOST_ADDRESS", address)
    run_apart(__file__)


if __name__ == "__main__":
    import socket
    from contextlib import ExitStack, suppress
    from pathlib import Path
    from tempfile import TemporaryDirectory

    from lucos.lab.processes import PATIENCE_S, wait_until
    from lucos.model import mac_of
    from support.sites import NETWORK, Host

    def arrives(sender, receiver, address, size_bytes=1):
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        with within(receiver), socket.socket(family, socket.SOCK_DGRAM) as server, suppress(TimeoutError):
            server.bind((address, 9))
            server.settimeout(1.0)
            with within(sender), socket.socket(family, socket.SOCK_DGRAM) as client:
                client.sendto(bytes(size_bytes), (address, 9))
            return bool(server.recv(1))
        return False

    with ExitStack() as stack:
        folder, at = Path(stack.enter_context(TemporaryDirectory())), os.environ["HOST_ADDRESS"]
        h1, h2 = (Host(stack, folder, n, site, at.format(n)) for n, site in ((1, "paris"), (2, "lyon")))
        ip("link add wan up type bridge\nlink set h1 master wan\nlink set h2 master wan\n")
        for host in (h1, h2):
            host.know([host], 1430)
        h1.share(h2, [NETWORK], 1430)
        h2.share(h1, [NETWORK], 1430)
        one, two = h1.guest(1430), h2.guest(1430)
        wait_until(lambda: arrives(two, one, h1.guest_address, 1400), PATIENCE_S, "a fragmented frame")

        h1.share(h2, [NETWORK + 1], 1430)
        assert not arrives(two, one, h1.guest_address), "a network that h1 does not share"
        h1.share(h2, [NETWORK], 1430)
        wait_until(lambda: reaches(two, h1.guest_address), PATIENCE_S, "the shared network")

        h1.kill_agent()
        h2.kill_agent()
        h1.sh(f"ip address add 10.1.0.1/24 dev luc-{NETWORK}; nft delete table inet luc")
        h2.sh(f"ip link set luc-{NETWORK} address 06:00:00:00:00:01")
        ip(f"neigh replace 10.1.0.1 lladdr {mac_of(NETWORK, 1)} dev eth0\n", two)
        assert not arrives(two, h1.pid, "10.1.0.1"), "the gateway of another site"
        h1.sh("nft delete table bridge luc_wg")
        wait_until(lambda: arrives(two, h1.pid, "10.1.0.1"), PATIENCE_S, "the gateway without the rule")

        h2.sh(f"ip -{6 if ':' in at else 4} rule add priority 1 ipproto udp dport 9 lookup 7411")
        assert not arrives(h2.pid, h1.pid, h1.address), "another port of the host"
        h1.sh("nft delete table inet luc_wg")
        wait_until(lambda: arrives(h2.pid, h1.pid, h1.address), PATIENCE_S, "that port without the rule")

        h1.start()
        h1.know([h1], 1430)
        assert h1.keys() == [], "the peer goes before its restrictions"
