"""Hosts that keep a registry by themselves: agents' keepers in this process, each with a real etcd."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import subprocess
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from lucos.actors import Message
from lucos.actors.message import decode_frame, encode_frame, node_of
from lucos.actors.ports import REGISTRY, RegistryGet, RegistryPut, RegistryReply
from lucos.actors.real import RealRuntime
from lucos.actors.real.etcd.client import EtcdFailed
from lucos.actors.real.etcd.cluster import EtcdCluster
from lucos.actors.real.etcd.registry import RECORD
from lucos.agent.core import Agent
from lucos.agent.tables import TABLES
from lucos.cluster import etcd
from lucos.cluster.etcd.connection import open_registry
from lucos.cluster.etcd.member import client_url, keeps, service, tls
from lucos.cluster.etcd.supervisor import RegistrySupervisor
from lucos.cluster.pki import create_authority, issue_certificate
from lucos.common.errors import LucError
from lucos.control.components import Services
from lucos.control.config import AgentConfig, Identity, RegistryConfig, Security
from lucos.control.roster import Roster
from lucos.control.supervisor import ControllerSupervisor
from lucos.overlay import Member, Status
from support.etcd_members import address

TIMEOUT_S = 120.0
# Ends all members of etcd when its input does, however this process ends.
# It waits until they are gone, as the next test uses the same ports.
GUARD = """cat; for lock in "$0"/*/state/etcd.lock; do
    flock -n "$lock" true || { kill -9 "$(cat "$lock")" && flock -w 60 "$lock" true; }
done"""


class Hosts:
    """All hosts of a cluster, by name."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.by_name: dict[str, Host] = {}
        create_authority(folder / "authority")
        self._guard = subprocess.Popen(["sh", "-c", GUARD, folder], stdin=subprocess.PIPE)

    def add(self, name: str, settings: RegistryConfig | None = None) -> Host:
        number = len(self.by_name)
        settings = settings or RegistryConfig(managed=True)
        host = self.by_name[name] = Host(self, name, address(number), settings)
        return host

    async def close(self) -> None:
        for host in self.by_name.values():
            await host.stop_agent()
        self._guard.communicate()


class Host:
    """One host: its files, its agent's keeper while that runs, and its member of etcd."""

    def __init__(self, luc: Hosts, name: str, listen: str, settings: RegistryConfig) -> None:
        self._luc = luc
        self.name = name
        self.up = False
        self.tags: dict[str, str] = {}
        self.roster = Roster(lambda question: self.runtime.ask(REGISTRY, question, 10.0), TABLES)
        self.services = Services()
        self.refusal: LucError | None = None
        self.news: list[str] = []
        folder = luc.folder / name
        folder.mkdir()
        authority = luc.folder / "authority"
        certificate, key = issue_certificate(authority, name, [listen])
        self.authority_key = folder / "ca.key"
        (folder / "ca.pem").write_bytes((authority / "ca.pem").read_bytes())
        self.config = AgentConfig(
            agent=Identity(name, listen, state_dir=str(folder / "state")),
            security=Security(str(folder / "ca.pem"), str(certificate), str(key)),
            registry=settings,
        )

    async def begin(self) -> None:
        """`luc cluster create`."""
        self.authority_key.write_bytes((self._luc.folder / "authority" / "ca.key").read_bytes())
        await asyncio.to_thread(etcd.begin, self.config)
        self.start_agent()

    def join(self, other: Host) -> None:
        """`luc cluster join`."""
        etcd.use(self.config, etcd.known(other.config))
        self.start_agent()

    def start_agent(self) -> None:
        self.up = True
        self.runtime = RealRuntime(
            self.name,
            state_dir=Path(self.config.agent.state_dir),
            transport=self,
            datagrams=self,
            on_event=lambda _: None,
            on_fatal=lambda *_: None,
            log=logging.getLogger(self.name),
        )
        self.registry_supervisor = RegistrySupervisor(self, lambda _kind, text: self.news.append(text))
        self.services.add(self.registry_supervisor)
        self._registry = open_registry(
            self.config,
            self.registry_supervisor.endpoints,
            lambda to, reply: self.runtime.deliver(to, reply, REGISTRY),
        )
        self.runtime.register_port(REGISTRY, self._registry.receive)
        ControllerSupervisor(self, lambda _kind, text, _name: self.news.append(text)).start(
            self.registry_supervisor
        )

    async def stop_agent(self) -> None:
        if self.up:
            self.up = False
            await self.registry_supervisor.close()
            self.runtime.close()
            await self._registry.close()

    def kill_etcd(self) -> None:
        here = service(self.config)
        if here.runs():
            os.kill(int((Path(self.config.agent.state_dir) / "etcd.lock").read_text()), signal.SIGKILL)
            while here.runs():
                pass

    async def cut_power(self) -> None:
        await self.stop_agent()
        self.kill_etcd()

    @property
    def status(self) -> Status:
        return Status.ALIVE if self.up else Status.DEAD

    @property
    def keeps(self) -> bool:
        return keeps(self.config)

    # --- what an agent offers to its keeper ---------------------------------------------------------------

    def members(self) -> list[Member]:
        return [
            Member(other.name, other.config.agent.listen, 0, 0, status=other.status, tags=other.tags)
            for other in self._luc.by_name.values()
        ]

    def present(self) -> list[str]:
        return [other.node for other in self.members() if other.present]

    whole = True
    probe_registry = Agent.probe_registry

    def refuse(self, error: LucError) -> None:
        self.refusal = error

    def send(self, to: str, sender: str, message: Message) -> None:
        """Between hosts, as the transport does."""
        other = self._luc.by_name[node_of(to)]
        if other.up:
            other.runtime.arrive(*decode_frame(encode_frame(to, sender, message)))

    def copy(self) -> dict[str, bytes]:
        """What its own member of etcd has learnt."""
        own = client_url(self.config.agent.listen)
        with suppress(EtcdFailed):
            return EtcdCluster([own], tls(self.config), 1.0).copy(own, RECORD)
        return {}

    # --- for tests ------------------------------------------------------------------------------------------

    async def put(self, key: str, value: bytes, version: int = 0) -> RegistryReply:
        return await self._ask(lambda call: RegistryPut(call, key, value, version))

    async def get(self, key: str) -> bytes:
        """Its value, as soon as the registry answers: the members may just elect another leader."""
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                reply = await self.runtime.ask(REGISTRY, lambda call: RegistryGet(call, key), 10.0)
                assert isinstance(reply, RegistryReply)
                if not reply.error:
                    return reply.records[0].value

    async def _ask(self, question: Callable[[int], Message]) -> RegistryReply:
        reply = await self.runtime.ask(REGISTRY, question, 10.0)
        assert isinstance(reply, RegistryReply)
        assert not reply.error, reply.error
        return reply
