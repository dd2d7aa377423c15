"""The `Machine` of a real host."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from functools import partial
from urllib.parse import urlsplit

from lucos.actors.boot import boot_id
from lucos.actors.links import FindPlace
from lucos.backups.control.service import ask_service
from lucos.backups.control.targets import hosts_without
from lucos.cluster.disk_service import shares_images
from lucos.cluster.etcd.state_file import known_voters
from lucos.cluster.upgrade import package
from lucos.cluster.upgrade.installer import is_packaged
from lucos.control.backup_targets import targets
from lucos.control.calls import call_each
from lucos.control.components import AgentComponents
from lucos.control.power_states import PowerState, power_records
from lucos.control.queries.collections import recorded_collection
from lucos.environments.publishing.floating_ips import ADDRESSES, PLACE_S
from lucos.images.blobs.intents import Intent
from lucos.images.stores.registry import IMAGE_RECORDS
from lucos.networks.messages import PORTS
from lucos.power.bmc.switches import arm_wake_on_lan
from lucos.power.safety import IMAGE_HOST, VOTER
from lucos.power.workflow import ANSWER_S, stays_on
from lucos.registry.encoding import value_of
from lucos.storage import protocol

NOT_PACKAGED = "does not run its agent as a service of the package"
PROVIDERS_MIN = 2


class LinuxMachine:
    def __init__(self, agent: AgentComponents) -> None:
        self._agent = agent

    def boot_id(self) -> str:
        return boot_id()

    async def obstacle(self) -> str:
        agent, config = self._agent, self._agent.config
        if not is_packaged():
            return NOT_PACKAGED
        await arm_wake_on_lan(agent)
        if config.images.offer and not shares_images(config):
            return IMAGE_HOST
        gone = {host for host, it in (await power_records(agent)).items() if it.state is not PowerState.ON}
        others = {m.node for m in agent.members() if m.present and not m.witness} - gone - {agent.node}
        async for service, able in self._services(others):
            if agent.node in able and len(able & others) < PROVIDERS_MIN:
                return f"is needed for {service}, which would not survive the loss of a host"
        return ""

    async def _services(self, others: set[str]) -> AsyncIterator[tuple[str, set[str]]]:
        """What only some hosts may provide, each with the hosts that can."""
        agent, hosts = self._agent, others | {self._agent.node}
        for target, _ in await targets(agent):
            yield f"the backup target {target.name}", hosts - (await hosts_without(agent, target.name)).keys()
        for record in await ADDRESSES.records(agent):
            find = partial(FindPlace, address=(ip := ADDRESSES.name(record.key)))
            places = await call_each(agent, hosts, PORTS, find, PLACE_S)
            able = {host for host, place in places.items() if place.device}
            yield f"the floating IP {ip}", able if agent.node in places else able | {agent.node}

    async def shut_down(self) -> None:
        if not is_packaged():  # the hosts of a lab share the init system of their machine
            raise stays_on(self._agent.node, NOT_PACKAGED)
        if (asked := await asyncio.to_thread(package.run, "systemctl", "poweroff", "--no-block")).returncode:
            raise stays_on(self._agent.node, f"cannot shut down: {package.last_lines(asked.stderr)}")

    async def duties(self) -> dict[str, list[str]]:
        agent = self._agent
        external = {urlsplit(url).hostname for url in agent.config.registry.etcd}
        voters = [member.node for member in agent.members() if {member.node, member.address} & external]
        found = {host: [VOTER] for host in (*voters, *known_voters(agent.config))}
        for record in await IMAGE_RECORDS.records(agent, "hosts/"):
            found.setdefault(IMAGE_RECORDS.name(record.key).split("/")[1], []).append(IMAGE_HOST)
        return found

    async def work(self, host: str) -> str:
        agent = self._agent
        if host == agent.node:
            jobs = await ask_service(agent, protocol.BackupJobs(), ANSWER_S)
            if jobs:
                return "works on backups"
        for record in await ADDRESSES.records(agent):
            if record.holder == host == agent.node:
                return f"holds the floating IP {ADDRESSES.name(record.key)}"
        if any(value_of(it, Intent).where == host for it in await IMAGE_RECORDS.records(agent, "intents/")):
            return "has an unfinished write to the image store"
        if (await recorded_collection(agent)).host == host:
            return "has an unfinished garbage collection"
        return ""
