"""The agent's part of `luc doctor`: connectivity tests between hosts, in both directions at once."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Collection, Sequence
from contextlib import closing, suppress
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import lucos
from lucos.actors import address
from lucos.actors.boot import boot_id
from lucos.actors.message import node_of
from lucos.api.answers import Finding, Status
from lucos.api.findings import Check
from lucos.backups.control.health import examine_backups
from lucos.cluster.etcd import known
from lucos.cluster.etcd.health import possible_voters
from lucos.cluster.etcd.releases import releases_of
from lucos.cluster.key_exchange import KeyExchange
from lucos.cluster.member_plan import seats_wanted
from lucos.cluster.renewal.status import examine_keys
from lucos.common.errors import LucError
from lucos.control.calls import Handlers, call, sending_as, serve, try_call
from lucos.control.components import AgentComponents
from lucos.control.config import REGISTRY_PEER_PORT, REGISTRY_PORT, AgentConfig
from lucos.control.queries.examination import (
    DOCTOR,
    EXAMINE_S,
    MEET_S,
    About,
    Examine,
    Examined,
    Knock,
    Meet,
    Met,
    Sight,
)
from lucos.control.queries.trackers import all_hosts, member_of
from lucos.hosts.devices import DeviceMonitor
from lucos.hosts.lans.sync import LanSync
from lucos.hypervisors.libvirt.connection import libvirt
from lucos.hypervisors.settings import LIBVIRT_DRIVER
from lucos.model.conditions import ConditionKind
from lucos.monitoring.alerts.status import examine_alerts
from lucos.monitoring.doctor.checks.conditions import judge_conditions
from lucos.monitoring.doctor.checks.encryption import judge_encryption
from lucos.monitoring.doctor.checks.policy import policy_of
from lucos.monitoring.doctor.checks.power import examine_power
from lucos.monitoring.doctor.checks.services import judge_vms
from lucos.monitoring.doctor.checks.volumes import examine_volumes
from lucos.monitoring.doctor.checks.witness import judge_witness
from lucos.monitoring.doctor.host import examine_with
from lucos.monitoring.doctor.host_pairs import (
    REFUSED,
    CheckedHost,
    Visit,
    judge_stopped,
    judge_visits,
    judge_voters,
)
from lucos.monitoring.doctor.packets import PacketListener, PacketSender
from lucos.networks.encryption import encrypts, endpoint_of
from lucos.networks.underlay import MTU_TAG, MTU_USUAL, WIREGUARD_BYTES
from lucos.overlay import Member
from lucos.overlay import Status as MemberStatus
from lucos.resources.messages import HOST, TakeSnapshot
from lucos.sites.health import examine_sites
from lucos.sites.networks.controller import SiteNetworks
from lucos.sites.networks.ranges import examine_pools
from lucos.sites.shared.health import examine_shared_settings

CONNECT_S = 1.5
ROUND_S = 0.15
ROUNDS = 8
OTHERS_MAX = 32
# Packet lengths for probing the path's MTU. The link's own MTU is tried too.
LENGTHS = (576, 1280, 1400)


def about_this_host(config: AgentConfig) -> About:
    """Collects the facts that a host reports when two hosts check each other."""
    runs_vms = not config.agent.witness
    text = Path("/proc/cpuinfo").read_text() if runs_vms else ""
    # Query libvirt before reading the clock. Only libvirt refuses to migrate between equal SMBIOS UUIDs.
    board = _board(config.hypervisor.uri) if runs_vms and config.hypervisor.driver == LIBVIRT_DRIVER else ""
    return About(
        lucos.__version__,
        time.time(),
        _first(r"vendor_id\s*: (.*)", text),
        _first(r"model name\s*: (.*)", text),
        _registry(config),
        board,
        policy_of(config.scheduler),
    )


def _board(uri: str) -> str:
    with suppress(LucError):
        module = libvirt()
        with suppress(module.libvirtError), closing(module.open(uri)) as connection:
            return ElementTree.fromstring(connection.getCapabilities()).findtext("host/uuid", "")
    return ""


def _first(pattern: str, text: str) -> str:
    found = re.search(pattern, text)
    return found[1].strip() if found else ""


def _registry(config: AgentConfig) -> str:
    if config.registry.etcd:
        return ""
    try:
        if config.registry.managed:
            return known(config).id
        file = Path(config.registry.path).stat()
    except (OSError, LucError):
        return ""
    # Identify the SQLite file: agents share it only on the same machine.
    return f"{boot_id()} {file.st_dev} {file.st_ino}"


class Doctor:
    """Runs the checks. `examine` serves `luc doctor`, and `receive` answers other hosts' tests."""

    def __init__(
        self,
        agent: AgentComponents,
        encryption: KeyExchange | None = None,
        controllers: Check = list,
        site_networks: SiteNetworks | None = None,
        lans: LanSync | None = None,
        devices: DeviceMonitor | None = None,
    ) -> None:
        self._agent = agent
        self._check_controllers = controllers
        self._encryption = encryption
        self._site_networks = site_networks
        self._lans, self._devices = lans, devices
        self._knocked: dict[str, float] = {}
        handlers: Handlers = {Knock: self._note_knock, Meet: self._meet, Examine: self._answer_examination}
        self.receive = serve(sending_as(agent, DOCTOR), handlers)

    def _note_knock(self, _message: Knock, sender: str) -> None:
        self._knocked[node_of(sender)] = time.monotonic()

    async def examine(self, everyone: bool) -> list[Finding]:
        """Check this host and its connections. With `everyone`, collect the findings of all hosts."""
        members = {m.node: m for m in self._agent.members() if m.status is not MemberStatus.LEFT}
        me = self._agent.node
        general = await examine_power(self._agent)
        off = {finding.node for finding in general}
        members = {name: member for name, member in members.items() if name not in off}
        general += judge_stopped([node for node in await self._stopped() if node not in off])
        general += self._voter_findings(members.values())
        general += await examine_volumes(self._agent)
        general += await examine_backups(self._agent)
        general += await examine_alerts(self._agent)
        general += await examine_keys(self._agent)
        general += await examine_shared_settings(self._agent)
        general += await examine_sites(self._agent)
        general += await examine_pools(self._agent)
        if not everyone:
            return [*await self._examine([name for name in sorted(members) if name != me]), *general]
        hosts, unknown = await all_hosts(self._agent)
        for who in unknown:
            general.append(Finding(me, "hosts", Status.WARNING, f"not checked: {who}", "luc doctor"))
        names = sorted({*members, *hosts})
        asked = [me, *(node for node in hosts if node != me)]
        found = await asyncio.gather(*(self._findings_of(node, _next_half(names, node)) for node in asked))
        return list(dict.fromkeys(chain(*found, general)))

    async def _findings_of(self, node: str, others: Sequence[str]) -> Sequence[Finding]:
        """Ask `node` to check itself and its connections to `others`."""
        try:
            if node == self._agent.node:
                return await self._examine(others)
            question = partial(Examine, others=tuple(others[:OTHERS_MAX]))
            answer = await call(self._agent, address(node, DOCTOR), question, EXAMINE_S)
        except LucError:
            return [Finding(node, "agent", Status.ERROR, "its agent did not answer", f"luc doctor on {node}")]
        return answer.findings

    def _voter_findings(self, members: Collection[Member]) -> list[Finding]:
        config = self._agent.config
        if not config.registry.managed:
            return []
        releases = releases_of(member for member in members if member.present)
        node, voters = self._agent.node, known(config).members
        too_few = len(voters) < seats_wanted(possible_voters(members))
        return (judge_voters(node, releases, voters) if too_few else []) + judge_witness(
            node, members, voters
        )

    async def _stopped(self) -> list[str]:
        """The hosts whose agents were stopped but that are still members; none if the registry is down."""
        left = [m.node for m in self._agent.members() if m.status is MemberStatus.LEFT]
        with suppress(LucError):
            return [node for node in left if await self._agent.roster.knows(node)]
        return []

    async def _examine(self, others: Sequence[str]) -> list[Finding]:
        config = self._agent.config
        found = await asyncio.gather(*map(self._member, others[:OTHERS_MAX]))
        visited = [member for member in found if member]
        (here, about), visits, vms = await asyncio.gather(
            asyncio.to_thread(lambda: (examine_with(config), about_this_host(config))),
            asyncio.gather(*map(self._visit, visited)),
            self._vms(),
        )
        if encryption := self._encryption:
            members, configured = self._agent.members(), config.network.encrypt is not None
            here += judge_encryption(encryption.keys, members, encryption.trouble, configured=configured)
        if self._devices:
            here += await self._devices.findings()
        if self._lans:
            here += await self._lans.findings()
        if self._site_networks:
            here += await self._site_networks.findings()
        here = [finding for finding in here if all(finding.check != each.check for each in vms)]
        here += self._check_controllers()
        me = CheckedHost(config.agent.node, config.agent.listen)
        wrong_clock = any(each.check == ConditionKind.CLOCK for each in vms)
        return here + vms + judge_visits(me, about, visits, wrong_clock=wrong_clock)

    async def _vms(self) -> list[Finding]:
        """Findings on this host's conditions and VMs. A condition replaces the check of the same name."""
        node = self._agent.node
        try:
            snapshot = await call(self._agent, address(node, HOST), TakeSnapshot, MEET_S)
        except LucError as error:
            return [Finding(node, "vms", Status.WARNING, f"not checked: {error.message}", "luc doctor")]
        return [*judge_conditions(snapshot.node), *judge_vms(node, snapshot.vms)]

    async def _member(self, node: str) -> Member | None:
        with suppress(LucError):
            return await member_of(self._agent, node)
        return None

    async def _visit(self, member: Member) -> Visit:
        asking = asyncio.ensure_future(self._ask_meeting(member))
        here = await self._look_at(member, asking)
        met, behind_s = await asking
        return Visit(
            CheckedHost(member.node, member.address),
            here,
            met.sight if met else None,
            met.about if met else None,
            behind_s,
            self._packet_bytes(member),
            member.membership_port,
            member.transport_port if self._encrypts(member) else 0,
        )

    async def _ask_meeting(self, member: Member) -> tuple[Met | None, float]:
        """Ask a peer to test its connection to us. Returns its reply, and how far its clock is behind."""
        if not member.present:
            return None, 0.0
        began_s = time.time()
        if not (met := await try_call(self._agent, address(member.node, DOCTOR), Meet, MEET_S)):
            return None, 0.0
        # The other host read its clock between these two times, so report the smallest possible offset.
        early_s, late_s = began_s - met.about.clock_s, time.time() - met.about.clock_s
        return met, max(0.0, early_s) + min(0.0, late_s)

    async def _meet(self, request: Meet, sender: str) -> Met | None:
        if not (member := await self._member(node_of(sender))):
            return None
        rounds = asyncio.ensure_future(asyncio.sleep(ROUND_S * ROUNDS))
        sight = await self._look_at(member, rounds)
        return Met(request.call_id, await asyncio.to_thread(about_this_host, self._agent.config), sight)

    async def _answer_examination(self, request: Examine, _sender: str) -> Examined:
        return Examined(request.call_id, tuple(await self._examine(request.others)))

    async def _look_at(self, member: Member, meanwhile: asyncio.Future[Any]) -> Sight:
        """Try another host's TCP ports, and exchange datagrams with it until `meanwhile` is done."""
        began_s = time.monotonic()
        lengths = (*(length - self._tunnel_bytes(member) for length in LENGTHS), self._packet_bytes(member))
        ports = self._ports(member)
        trying = asyncio.gather(*(_try(member.address, port) for port in ports))
        own = self._agent.config.agent.listen if self._agent.config.network.relay else ""
        with PacketListener(member.address, own) as ear, PacketSender(member.address, lengths) as voice:
            while not meanwhile.done():
                voice.speak()
                self._agent.runtime.deliver(address(member.node, DOCTOR), Knock(), DOCTOR)
                await asyncio.wait({meanwhile}, timeout=ROUND_S)
        troubles = zip(ports, await trying, strict=True)
        closed = {f"{port}/tcp": why for port, why in troubles if why}
        return Sight(closed, self._knocked.get(member.node, 0.0) >= began_s, ear.longest_bytes)

    def _ports(self, member: Member) -> list[int]:
        """A host's TCP ports. Members of the registry have two more."""
        config = self._agent.config
        ports = [member.transport_port, config.images.port]
        with suppress(LucError):
            if config.registry.managed and member.node in known(config).members:
                ports += [REGISTRY_PORT, REGISTRY_PEER_PORT]
        return ports

    def _packet_bytes(self, member: Member) -> int:
        """The smaller MTU of the two hosts, less the WireGuard overhead."""
        mine = next(m for m in self._agent.members() if m.node == self._agent.node)
        return min(int(m.tags.get(MTU_TAG, MTU_USUAL)) for m in (mine, member)) - self._tunnel_bytes(member)

    def _tunnel_bytes(self, member: Member) -> int:
        return WIREGUARD_BYTES if self._encrypts(member) else 0

    def _encrypts(self, member: Member) -> bool:
        return self._encryption is not None and encrypts(self._encryption.keys.me, endpoint_of(member))


def _next_half(names: Sequence[str], node: str) -> list[str]:
    """The hosts that `node` tests: the next half of the ring, so that every pair is tested."""
    at = names.index(node)
    return [*names[at + 1 :], *names[:at]][: len(names) // 2]


async def _try(host: str, port: int) -> str:
    """Why a port cannot be connected to, "" if it can."""
    try:
        async with asyncio.timeout(CONNECT_S):
            _, writer = await asyncio.open_connection(host, port)
    except TimeoutError:
        return "no answer"
    except ConnectionRefusedError:
        return REFUSED
    except OSError as error:
        return error.strerror or str(error)
    writer.close()
    return ""
