"""Exchanges WireGuard keys with other agents, and applies the plan of `Keys` to the local device."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path

import msgspec
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from lucos.actors.real import GrpcTransport, Secrets
from lucos.common.atomic_files import write_durably
from lucos.common.clock import now_s
from lucos.common.errors import LucError, Refused
from lucos.control.config import AgentConfig
from lucos.control.controller import Controller
from lucos.hostnet.datagrams import UdpSocket
from lucos.hostnet.firewall.table_watch import TableWatch
from lucos.hostnet.links import link_mtu
from lucos.hostnet.wireguard import (
    TABLE,
    WireGuard,
    device_index,
    handshakes,
    hold_address,
    inside_address,
    missing_firewall_rule,
)
from lucos.model.host_port import at_port, is_address
from lucos.networks.encryption import KEY_BYTES, RENEW_S, Endpoint, Keys, Offer, Plan
from lucos.networks.underlay import MTU_USUAL
from lucos.overlay import Member

POLL_S = 0.5
RETRY_S = 3.0
# Other programs may delete routes, and no event says so.
REPAIR_S = 60.0
# Hosts behind NAT poll their relay: after a reboot it has new keys, and cannot connect to them.
ASK_RELAY_S = 5.0
EXCHANGES_MAX = 16

log = logging.getLogger("lucos.encryption")

Exchange = Callable[[str, str, bytes], Awaitable[bytes]]


def keys_file(config: AgentConfig) -> Path:
    """The WireGuard key file. It is in the runtime folder, so the keys are never written to a drive."""
    return Path(config.agent.socket).with_name("wireguard.json")


def own_endpoint(config: AgentConfig) -> Endpoint:
    me = config.agent
    # Agents on loopback share one machine, and its routes.
    able = is_address(me.listen) and not ip_address(me.listen).is_loopback
    # Without the setting, an earlier release set the host up, and its firewall may drop WireGuard.
    encrypt, relay = (config.network.encrypt or "never") if able else "", config.network.relay
    inside = inside_address(relay.address) if relay else ""
    return Endpoint(
        me.node, me.listen, me.transport_port, me.site, encrypt, relay.node if relay else "", inside
    )


class KeyExchange(Controller):
    """Negotiates WireGuard keys with peers, and configures the device.

    `exchange(node, where, question)` calls another agent's `answer` over mutual TLS. `members` lists the
    known hosts, and `removals` is `Exclusion.voided`. `trouble` is the device's current error, and `complain`
    is called with each new error.
    """

    name = "key-exchange"
    period_s = POLL_S

    def __init__(
        self,
        config: AgentConfig,
        exchange: Exchange,
        members: Callable[[], list[Member]],
        removals: Callable[[], Mapping[str, float] | None],
        complain: Callable[[str], None],
    ) -> None:
        super().__init__()
        self._exchange, self._members, self._removals, self._complain = exchange, members, removals, complain
        self._file = keys_file(config)
        self.keys = _load(self._file, own_endpoint(config))
        more = {config.hypervisor.migration_address, config.images.address} - {"", config.agent.listen}
        self.keys.addresses = tuple(sorted(more))
        self.keys.relay = (relay.address, relay.port) if (relay := config.network.relay) else None
        self.trouble: LucError | None = None
        self._saved = b""
        self._in_use: frozenset[str] = frozenset()
        # An earlier agent may have left routes, also if this one's configuration needs none.
        self._guarded: Plan | None = None if self._file.exists() else Plan()
        self._connected: tuple[Plan, int] | None = None if self._file.exists() else (Plan(), 0)
        self._device: WireGuard | None = None
        self._watch: TableWatch | None = None
        self._turn = asyncio.Lock()
        self._few = asyncio.Semaphore(EXCHANGES_MAX)
        self._asking: set[str] = set()
        self._repaired_s = now_s()

    def link_mtu(self) -> int:
        """The MTU of the link to the other hosts."""
        me = self.keys.me
        if me.relay:
            return link_mtu(me.inside.partition("/")[0]) if me.inside else MTU_USUAL
        return link_mtu(me.address)

    @property
    def enabled(self) -> bool:
        return bool(self.keys.me.encrypt)

    async def close(self) -> None:
        """Stop; the device and its peers stay as they are."""
        await super().close()
        if self._watch:
            self._watch.close()

    async def cover(self, addresses: Iterable[str]) -> None:
        """Call before sending VM frames to these hosts. Raises if required encryption cannot be enforced."""
        self._in_use = frozenset(addresses)
        if self.keys.me.encrypt:
            async with self._turn:
                await self._guard()

    async def answer(self, node: str, question: bytes) -> bytes:
        """Answer the key offer of `node` with this host's offer. The new key is installed on return."""
        ours = self.keys.offer(node)
        await self._agree(node, ours, question)
        return msgspec.json.encode(ours)

    async def reach_relay(self) -> None:
        """Behind NAT: assign the tunnel address, and try one key exchange with the relay if none was made."""
        if self.keys.relay:
            hold_address(self.keys.me.address)
            await self._arrange()
            if not self.keys.agreements:
                await self._exchange_with(Endpoint(self.keys.me.relay, *self.keys.relay))

    async def _exchange_with(self, host: Endpoint) -> None:
        try:
            async with self._few:
                ours, where = self.keys.offer(host.node), at_port(host.address, host.port)
                answer = await self._exchange(host.node, where, msgspec.json.encode(ours))
                await self._agree(host.node, ours, answer)
        except LucError as error:
            log.info("no keys exchanged with %s: %s", host.node, error.message)

    async def _ask(self, host: Endpoint) -> None:
        try:
            await self._exchange_with(host)
            await asyncio.sleep(ASK_RELAY_S if self.keys.relay else 0 if self.keys.agreed(host) else RETRY_S)
        finally:
            self._asking.remove(host.node)

    async def _agree(self, node: str, ours: Offer, answer: bytes) -> None:
        try:
            theirs = msgspec.json.decode(answer, type=Offer)
        except msgspec.MsgspecError as error:
            raise Refused(f"{node} sent no offer of keys: {error}") from None
        if theirs.host.node != node or not is_address(theirs.host.address) or not self.keys.me.encrypt:
            raise Refused(f"{self.keys.me.node} does not take the keys that {node} offers")
        self.keys.agree(ours, theirs, (self._removals() or {}).get(node, 0.0))
        await self._arrange()

    async def step(self) -> None:
        if now_s() > self.keys.renewed_s + RENEW_S:
            self.keys.renew(os.urandom(KEY_BYTES), now_s())
        if now_s() > self._repaired_s + REPAIR_S and self._guarded != Plan():
            self._guarded, self._connected, self._repaired_s = None, None, now_s()
        await self._arrange()
        relay = [Endpoint(self.keys.me.relay, *self.keys.relay)] if self.keys.relay else []
        for host in (*relay, *self.keys.due(self._members())):
            if host.node not in self._asking:
                self._asking.add(host.node)
                self.spawn(self._ask(host))
        self.period_s = RETRY_S if self.trouble else POLL_S

    async def handshakes(self) -> dict[bytes, float]:
        return await handshakes()

    async def missing_firewall_rule(self) -> str:
        return await missing_firewall_rule()

    def open_udp(self, address: str, port: int) -> UdpSocket:
        return UdpSocket(address, port)

    async def _arrange(self) -> None:
        async with self._turn:
            try:
                plan = await self._guard()
                if self._connected != (plan, device_index() if plan != Plan() else 0):
                    self._connected = None
                    await self._wireguard().connect(plan, self.keys.private_key)
                    self._connected = plan, device_index()
            except OSError as error:  # the device went away meanwhile, or /run is full
                self._failed(Refused(str(error), hint="systemctl restart luc-agent"))
            except LucError as error:
                self._failed(error)
            else:
                self.trouble = None

    def _failed(self, error: LucError) -> None:
        if self.trouble is None or self.trouble.message != error.message:
            self._complain(
                f"VMs may not reach other sites, as WireGuard fails: {error.message} ({error.hint})"
            )
        self.trouble = error

    async def _guard(self) -> Plan:
        self.keys.learn(self._members(), self._in_use, now_s())
        self.keys.revoke(self._removals() or {})
        plan = self.keys.plan()
        in_use = plan != Plan() or self._guarded != Plan()
        if in_use and (state := msgspec.json.encode(self.keys)) != self._saved:
            try:
                write_durably(self._file, state)
            except OSError as error:
                raise Refused(f"cannot write {self._file}: {error.strerror}", hint="df /run") from None
            self._saved = state
        if self._guarded != (guarded := plan._replace(peers=())):
            self._guarded = None
            await self._wireguard().guard(plan)
            self._guarded = guarded
            self._watch = self._watch or TableWatch(self._tables_gone)
        return plan

    def _tables_gone(self, tables: set[str]) -> None:
        if tables & {"", TABLE} and self._guarded != Plan():
            self._guarded = None

    def _wireguard(self) -> WireGuard:
        me = self.keys.me
        file = self._file.with_suffix(".conf")
        self._device = self._device or WireGuard(me.address, me.port, self.link_mtu(), file)
        return self._device


async def open_tunnel(config: AgentConfig) -> None:
    """Open the relay tunnel for the disk service, which starts before the agent and needs the registry."""
    security = config.security
    secrets = Secrets(
        *(Path(file).read_bytes() for file in (security.ca, security.certificate, security.key))
    )
    transport = GrpcTransport(config.agent.node, secrets, lambda _: None, log)
    with_relay = KeyExchange(config, transport.exchange, list, dict, log.error)
    await with_relay.reach_relay()
    await with_relay.close()


def _load(file: Path, me: Endpoint) -> Keys:
    """Load the keys generated since boot, or generate new ones."""
    with suppress(OSError, msgspec.MsgspecError):
        keys = msgspec.json.decode(file.read_bytes(), type=Keys)
        if keys.me.node == me.node:
            return msgspec.structs.replace(keys, me=me)
    key = X25519PrivateKey.generate()
    pair = key.private_bytes_raw(), key.public_key().public_bytes_raw()
    return Keys(me, *pair, os.urandom(KEY_BYTES), now_s())
