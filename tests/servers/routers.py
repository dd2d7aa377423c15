"""A DSL router between a bed's switch and a LAN: NAT with random ports, nothing open, and a slow line."""

from __future__ import annotations

from pathlib import Path

from support.stock_debian import run

LAN = "192.168.1"
LINE_MBIT = 20
_RULES = """table ip router {
  chain input { type filter hook input priority filter; iifname "wan" drop; }
  chain forward {
    type filter hook forward priority filter; policy drop
    ct state established,related accept
    ct state new iifname "br0" accept
  }
  chain leaving { type nat hook postrouting priority srcnat; oifname "wan" masquerade random; }
}"""


def add_switch(network: str, subnet: str) -> None:
    """Create a network namespace with the bridge br0, which is the gateway of `subnet`."""
    run("ip", "netns", "add", network)
    for step in ("link add br0 type bridge", f"addr add {subnet}.254/24 dev br0", "link set br0 up"):
        run("ip", "-n", network, *step.split())


class Router:
    """`outside` is the namespace of the bed's switch. Every router has the same LAN."""

    def __init__(self, outside: str, name: str) -> None:
        self._outside, self._cable = outside, f"dsl-{name}"
        self.network = f"{outside}-{name}"

    def start(self, public_address: str) -> None:
        if Path(f"/run/netns/{self.network}").exists():
            return
        add_switch(self.network, LAN)
        self._ip(f"link add wan type veth peer {self._cable} netns {self._outside}")
        run("ip", "-n", self._outside, "link", "set", self._cable, "master", "br0", "up")
        for network, device in ((self.network, "wan"), (self._outside, self._cable)):
            line = f"qdisc add dev {device} root tbf rate {LINE_MBIT}mbit burst 16k latency 100ms"
            run("tc", "-n", network, *line.split())
        inside = ("nsenter", f"--net=/run/netns/{self.network}")
        run(*inside, "sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward")
        run(*inside, "nft", _RULES)
        self.readdress(public_address)

    def readdress(self, public_address: str) -> None:
        self._ip("addr flush dev wan")
        self._ip(f"addr add {public_address}/24 dev wan")
        self._ip("link set wan up")

    def forget(self) -> None:
        """Lose the NAT table: Linux drops the masqueraded connections of a device that goes down."""
        self._ip("link set wan down")
        self._ip("link set wan up")

    def plug(self, in_: bool) -> None:
        """A cut beyond the router, which keeps its NAT table."""
        run(
            "ip",
            "-n",
            self._outside,
            "link",
            "set",
            self._cable,
            *(("master", "br0") if in_ else ("nomaster",)),
        )

    def _ip(self, words: str) -> None:
        run("ip", "-n", self.network, *words.split())
