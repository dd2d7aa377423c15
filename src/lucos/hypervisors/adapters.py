"""What the agent needs of a hypervisor and its driver, and how drivers are found by name."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Mapping
from importlib import import_module
from importlib.metadata import entry_points
from typing import Protocol, cast

from lucos.actors import Message
from lucos.api.findings import Check
from lucos.common.atomic_files import write_durably
from lucos.common.errors import EnvironmentMissing, InputError, Refused
from lucos.hypervisors.disk_client import Disks
from lucos.hypervisors.settings import LIBVIRT_DRIVER, WITNESS_DRIVER, HypervisorSettings
from lucos.hypervisors.timeouts import MigrationProgress
from lucos.model.platform import Platform

GROUP = "lucos.hypervisors"
"""The group of entry points by which installed packages offer drivers."""
BUILT_IN = (LIBVIRT_DRIVER, "command")
_FUNCTIONS = ("open_hypervisor", "checks", "require", "running")

Deliver = Callable[[str, Message], None]


class Guests(Protocol):
    """What an agent asks of its hypervisor directly, without the port."""

    async def console(self, vm: str) -> int: ...
    async def screen(self, vm: str) -> socket.socket: ...
    async def migration_progress(self, vm: str) -> MigrationProgress | None: ...
    async def unsaved(self, vm: str, data: str = "") -> tuple[int, float, str]: ...


class Hypervisor(Guests, Protocol):
    """`receive` answers the messages of the port. `common.adapter.Adapter` describes each method."""

    platform: Platform
    disks: Disks

    def receive(self, message: Message, sender: str) -> None: ...
    def describe(self) -> dict[str, str]: ...
    async def start(self) -> None: ...
    async def close(self) -> None: ...


class Driver(Protocol):
    """A module, or any other object, with these functions. All but the first work without an agent."""

    def open_hypervisor(self, settings: HypervisorSettings, deliver: Deliver) -> Hypervisor:
        """`deliver(to, message)` takes answers and events, in the thread of the agent's loop."""

    def checks(self, settings: HypervisorSettings) -> Mapping[str, Check]:
        """The checks of `luc doctor`, by name. The check `start` runs only on a cluster member."""

    def require(self, settings: HypervisorSettings) -> None:
        """Raise `EnvironmentMissing` if the host lacks a prerequisite for creating or joining a cluster."""

    def running(self, settings: HypervisorSettings) -> dict[str, str]:
        """The cluster's VMs that run on this host, each with the shell command that kills it."""


def chosen_driver(driver: str, program: str) -> tuple[str, str]:
    """The driver and the absolute path of its program, from the options of a command."""
    driver = driver or ("command" if program else LIBVIRT_DRIVER)
    if program and driver == LIBVIRT_DRIVER:
        raise InputError("the driver libvirt runs no program", hint="leave --driver out")
    if driver == "command" and not program:
        raise InputError("the driver command needs --program", hint="luc driver example FILE writes one")
    return driver, program and os.path.abspath(program)


def find_driver(name: str) -> Driver:
    """Raises `InputError` for an unknown name, and `EnvironmentMissing` for a package that is broken."""
    if name == WITNESS_DRIVER:
        return cast(Driver, import_module("lucos.hypervisors.witness"))
    if name in BUILT_IN:
        return cast(Driver, import_module(f"lucos.hypervisors.{name}.driver"))
    offered = entry_points(group=GROUP)
    found = sorted(offered.select(name=name), key=lambda each: each.value)
    if not found:
        names = ", ".join(dict.fromkeys((*BUILT_IN, *sorted(offered.names))))
        raise InputError(f"there is no hypervisor driver {name!r}", hint=f"there are: {names}")
    about = f"the hypervisor driver {name} ({', '.join(each.value for each in found)})"
    if len(found) > 1:
        raise EnvironmentMissing(f"{about} is in several packages", hint="uninstall all but one")
    try:
        driver = found[0].load()
    except Exception as error:
        text = f"{about} cannot be loaded: {type(error).__name__}: {error}"
        raise EnvironmentMissing(text, hint="install its package again") from error
    if absent := [each for each in _FUNCTIONS if not callable(getattr(driver, each, None))]:
        raise EnvironmentMissing(
            f"{about} lacks {', '.join(absent)}", hint="docs/reference/hypervisors.md describes them"
        )
    return cast(Driver, driver)


def open_hypervisor(settings: HypervisorSettings, deliver: Deliver) -> Hypervisor:
    driver = find_driver(settings.driver)
    _take_over(settings)
    return driver.open_hypervisor(settings, deliver)


def check_platform(driver: str, platform: Platform) -> None:
    """Raise `EnvironmentMissing` if schedulers would mistake another driver's platform for libvirt."""
    if driver != LIBVIRT_DRIVER and not (platform.driver and platform.machine):
        text = f"the hypervisor driver {driver} leaves platform.driver or platform.machine empty"
        raise EnvironmentMissing(text, hint="docs/reference/hypervisors.md describes them")


def _take_over(settings: HypervisorSettings) -> None:
    """Record a change of driver, or refuse it while the previous driver has VMs.

    A driver does not see another driver's VMs. They would count as lost and be started a second time.
    """
    file = settings.state_dir / "driver"
    former = file.read_text() if file.exists() else LIBVIRT_DRIVER
    if former == settings.driver:
        return
    if any(settings.ledger_dir.glob("*")) or any(settings.saved_dir.glob("*.sav*")):
        raise Refused(
            f"{settings.node} has VMs of the driver {former}, which {settings.driver} cannot take over",
            hint=f'set driver = "{former}" under [hypervisor] again, and stop or migrate its VMs first',
        )
    file.parent.mkdir(parents=True, exist_ok=True)
    write_durably(file, settings.driver.encode())
