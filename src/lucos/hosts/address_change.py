"""The saved request of `luc host readdress`. The agent completes a request that waits or was interrupted."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

import msgspec
from msgspec.structs import replace

from lucos.actors.real.addresses import is_own_address, source_address
from lucos.api.errors import write_ending
from lucos.cluster.disk_service import UNIT_VARIABLE
from lucos.cluster.etcd import member
from lucos.common.atomic_files import write_durably
from lucos.common.child_processes import run_program
from lucos.common.errors import EnvironmentMissing, InputError, LucError, Refused
from lucos.common.retries import Attempts
from lucos.control.config import AgentConfig
from lucos.control.controller import Controller
from lucos.model.ready import ready

UNIT = "luc-readdress.service"
POLL_S, RETRY_S = 1.0, 30.0
ADDRESS_WAIT_S = 12.0


@ready
class AddressChange(msgspec.Struct, frozen=True):
    """This host's new addresses, and those of `others` by name. `file` is the configuration.

    `begun`: the configuration, the certificate and etcd may disagree, so the agent must not run.
    """

    file: str
    listen: str
    migration: str = ""
    storage: str = ""
    others: dict[str, str] = {}
    begun: bool = False

    def applied_to(self, config: AgentConfig) -> AgentConfig:
        return replace(
            config,
            agent=replace(config.agent, listen=self.listen),
            hypervisor=replace(config.hypervisor, migration_address=self.migration),
            images=replace(config.images, address=self.storage),
        )


def change_file(config: AgentConfig) -> Path:
    return Path(config.agent.state_dir) / "readdress.json"


def read_change(config: AgentConfig) -> AddressChange | None:
    try:
        return msgspec.json.decode(change_file(config).read_bytes(), type=AddressChange)
    except FileNotFoundError:
        return None
    except msgspec.MsgspecError as error:
        hint = "delete the file, and repeat luc host readdress"
        raise InputError(str(error), file=str(change_file(config)), hint=hint) from None


def save_change(config: AgentConfig, change: AddressChange) -> None:
    write_durably(change_file(config), msgspec.json.encode(change))


def addresses_of(config: AgentConfig) -> dict[str, str]:
    """Each address of this host, with the argument of `luc host readdress` that changes it."""
    found = {
        config.images.address: "--storage-address ADDRESS",
        config.hypervisor.migration_address: "--migration-address ADDRESS",
        config.agent.listen: "ADDRESS",
    }
    return {address: found[address] for address in reversed(found) if address}


def missing_addresses(config: AgentConfig) -> list[str]:
    """The configured addresses that no interface has. Behind NAT, the agent assigns its address itself."""
    return [] if config.network.relay else [each for each in addresses_of(config) if not is_own_address(each)]


def check_addresses(config: AgentConfig) -> None:
    """Raise if this host's services cannot run with their configured addresses."""
    if (change := read_change(config)) and change.begun:
        raise Refused(
            f"the change of this host's address to {change.listen} is not finished",
            hint="luc host readdress finishes it",
        )
    if missing := missing_addresses(config):
        arguments = " ".join(addresses_of(config)[address] for address in missing)
        raise EnvironmentMissing(
            f"this host does not have its address {' and '.join(missing)}",
            hint=f"ip address lists this host's addresses; luc host readdress {arguments} switches to one",
        )


def complete_if_due(config: AgentConfig) -> bool:
    """Complete a saved change in a unit of its own, because the change restarts the agent."""
    change = read_change(config)
    if change is None or UNIT_VARIABLE not in os.environ or missing_addresses(change.applied_to(config)):
        return False
    command = (sys.executable, "-P", "-m", "lucos.agent.readdress", change.file)
    retries = ("--property=Restart=on-failure", f"--property=RestartSec={RETRY_S:g}")
    # Fails while the unit exists.
    run_program("systemd-run", "--quiet", "--collect", f"--unit={UNIT}", *retries, *command, check=False)
    return True


async def await_addresses(config: AgentConfig, stopped: asyncio.Event) -> None:
    """Before the agent starts. The wait also keeps systemd's restarts below their limit."""
    try:
        check_addresses(config)
    except LucError as error:
        if UNIT_VARIABLE in os.environ:
            write_ending(config.agent.socket, error)
            async for _ in Attempts(POLL_S, ADDRESS_WAIT_S):
                due = await asyncio.to_thread(complete_if_due, config)
                if due or stopped.is_set() or not missing_addresses(config):
                    break
        check_addresses(config)


class AddressWatcher(Controller):
    name = "address-change"
    period_s = POLL_S

    def __init__(self, config: AgentConfig) -> None:
        super().__init__()
        self._config = config
        self._source = source_address(config.agent.listen)

    def _revive_registry(self) -> None:
        """etcd's JSON gateway dials its own member, and hangs for minutes if the source address goes.

        That source is the subnet's first address on the interface, which may be this host's old address.
        """
        listen = self._config.agent.listen
        if self._source not in ("", listen) and not is_own_address(self._source) and is_own_address(listen):
            if member.keeps(self._config):
                member.service(self._config).restart()
            self._source = source_address(listen)

    async def step(self) -> None:
        await asyncio.to_thread(self._revive_registry)
        self.period_s = RETRY_S if await asyncio.to_thread(complete_if_due, self._config) else POLL_S
