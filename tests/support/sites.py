"""Hosts in namespaces, with the agent's own transport, key exchange and links, and with guests."""

from __future__ import annotations

import asyncio
import logging
import multiprocessing
import subprocess
from contextlib import ExitStack
from ctypes import CDLL
from multiprocessing.connection import Connection
from pathlib import Path

import msgspec

from hostnet.namespaces import ip, machine
from lucos.actors import Message
from lucos.actors.links import Arrange, Arranged, Neighbour, Segment
from lucos.actors.real import GrpcTransport, Secrets
from lucos.cluster import pki
from lucos.cluster.key_exchange import KeyExchange
from lucos.control.config import AgentConfig, Identity, NetworkConfig
from lucos.control.supervisor import ControllerSupervisor
from lucos.hostnet.links import LinuxLinks
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.model import mac_of
from lucos.networks.encryption import ENCRYPT_TAG, ForeignPeer
from lucos.overlay import Member

NETWORK = 7
_NEW_MOUNTS = 0x20000


class Order(msgspec.Struct):
    """Know these members, whose guests have the numbers `guests`; then renew the secret, if `renew`."""

    members: list[Member]
    guests: dict[str, int]
    mtu: int
    renew: bool = False
    foreign: dict[str, ForeignPeer] = {}


class Host:
    """A machine whose `eth0` hangs on the port `hN` here. An `old` one has no key exchange."""

    def __init__(
        self, stack: ExitStack, folder: Path, number: int, site: str, address: str, *, old: bool = False
    ) -> None:
        self.number, self.name, self._stack = number, f"h{number}", stack
        self.address = address.partition("/")[0]
        tags = {} if old else {ENCRYPT_TAG: "between-sites"}
        self.member = Member(self.name, self.address, 7410, 7411, site, tags=tags)
        self.pid = machine(stack, self.name, f"{address} nodad" if ":" in address else address)
        self._folder = folder
        self.run_dir = folder / self.name
        self.run_dir.mkdir()
        if not (folder / "ca.pem").exists():
            pki.create_authority(folder)
        pki.issue_certificate(folder, self.name, [self.address])
        self.guest_address = f"10.1.0.{number + 1}"
        self.start()

    def inside(self, *command: str) -> list[str]:
        """Each host has its own /run, where wireguard-go has its socket."""
        mounted = f'mount --bind {self.run_dir} /run && exec "$@"'
        return [
            "nsenter",
            f"--net=/proc/{self.pid}/ns/net",
            "unshare",
            "-m",
            "sh",
            "-c",
            mounted,
            "-",
            *command,
        ]

    def sh(self, line: str) -> str:
        return subprocess.run(
            self.inside("sh", "-ec", line), stdout=subprocess.PIPE, text=True, check=True
        ).stdout

    def start(self) -> None:
        """Start the agent. It is forked, as its imports take a second."""
        self._orders, orders = multiprocessing.Pipe()

        def run() -> None:
            with open(f"/proc/{self.pid}/ns/net") as network:
                assert CDLL(None).setns(network.fileno(), 0) == CDLL(None).unshare(_NEW_MOUNTS) == 0
            subprocess.run(
                f"mount --make-rprivate / && mount --bind {self.run_dir} /run", shell=True, check=True
            )
            asyncio.run(_agent(self._folder, self.member, orders))

        self._agent = multiprocessing.get_context("fork").Process(target=run)
        self._agent.start()
        orders.close()
        self._stack.callback(self.kill_agent)

    def kill_agent(self) -> None:
        self._agent.kill()
        self._agent.join()

    def know(self, hosts: list[Host], mtu: int, *, renew: bool = False) -> None:
        self._orders.send(
            Order([h.member for h in hosts], {h.address: h.number + 1 for h in hosts}, mtu, renew)
        )
        self.public_key = self._orders.recv()

    def share(self, other: Host, networks: list[int], mtu: int) -> None:
        """Make a host of another cell the only peer."""
        foreign = {other.address: ForeignPeer(other.public_key, b"k" * 32, 7410, tuple(networks))}
        self._orders.send(Order([self.member], {other.address: other.number + 1}, mtu, foreign=foreign))
        self._orders.recv()

    def keys(self) -> list[str]:
        """The preshared key of each peer."""
        return self.sh("wg show lucwg preshared-keys 2>/dev/null || true").split()[1::2]

    def wait_for_peers(self, count: int) -> None:
        def connected() -> bool:
            return len(self.keys()) == count and "lucwg table 7410" in self.sh("ip route show table all")

        wait_until(connected, PATIENCE_S, f"the peers of {self.name}", poll_s=0.05)

    def guest(self, mtu: int) -> int:
        """A guest on this host; its process."""
        port = f"vm{self.number}"
        pid = machine(self._stack, port, f"{self.guest_address}/24")
        ip(f"link set eth0 address {mac_of(NETWORK, self.number + 1)} mtu {mtu}\n", pid)
        ip(f"link set {port} netns {self.pid}\n")
        ip(f"link set {port} mtu {mtu} master luc-{NETWORK} up\n", self.pid)
        return pid


async def _agent(folder: Path, me: Member, orders: Connection) -> None:
    members: list[Member] = []
    answers: asyncio.Queue[Message] = asyncio.Queue()
    identity = Identity(me.node, me.address, me.site, socket="/run/agent.sock")
    config = AgentConfig(identity, network=NetworkConfig(encrypt="between-sites"))
    secrets = Secrets(
        *((folder / name).read_bytes() for name in ("ca.pem", f"{me.node}.pem", f"{me.node}.key"))
    )
    transport = GrpcTransport(
        me.node, secrets, lambda _: None, logging.getLogger(), on_exchange=lambda *asked: keys.answer(*asked)
    )
    keys = KeyExchange(config, transport.exchange, lambda: members, dict, logging.error)
    links = LinuxLinks(lambda _, message: answers.put_nowait(message), cover=keys.cover if me.tags else None)
    if me.tags:
        await transport.start(me.address, me.transport_port, lambda *_: None)
        ControllerSupervisor(me, print).start(keys)
    while order := await asyncio.to_thread(orders.recv):
        members[:] = order.members
        others = tuple(
            Neighbour(mac_of(NETWORK, number), (f"10.1.0.{number}",), host)
            for host, number in order.guests.items()
            if host != me.address
        )
        keys.keys.set_foreign(order.foreign)
        segment, local = Segment(NETWORK, order.mtu, "", others), (member.address for member in members)
        links.receive(Arrange(1, me.address, (segment,), (*local,), foreign=(*order.foreign,)), "me")
        answer = await answers.get()
        assert answer == Arranged(1), answer
        if order.renew:
            keys.keys.renewed_s = -1e9
        if order.foreign:
            await keys.step()
        orders.send(keys.keys.public_key)
