"""Requests to qemu-guest-agent, which serves one at a time, in the order in which they were sent."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from pathlib import Path
from threading import local
from typing import Any, TypeVar
from xml.etree import ElementTree

from lucos.actors.ports import AGENT_PORT, MINI_PORT
from lucos.common.errors import Refused
from lucos.common.thread_pool import ThreadPool
from lucos.hypervisors.common.guest.agent import ANSWER_S, SYNC_S, Guests, NoAgent, NoAnswer, Rejected
from lucos.hypervisors.libvirt.connection import libvirt
from lucos.hypervisors.libvirt.domains import Call, Domains
from lucos.hypervisors.libvirt.qemu_processes import Processes
from lucos.hypervisors.libvirt.xml.domain import guest_socket
from lucos.hypervisors.settings import HypervisorSettings

# libvirtd has 20 workers. A guest that hangs occupies one for seconds.
_THREADS = 12
_COMMAND_TIMEOUT = 112
"""VIR_ERR_AGENT_COMMAND_TIMEOUT, which the Python binding of Debian 12 has no name for."""
_FROZEN_URI = "urn:lucos:frozen:1"

T = TypeVar("T")


class GuestAgents(Guests):
    """Each thread has its own connection, as libvirtd carries out only five calls of a client at once."""

    def __init__(self, settings: HypervisorSettings, call: Call) -> None:
        self._settings, self._call = settings, call
        self._threads = ThreadPool(_THREADS, "guest-agent")
        self._thread = local()

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)

    async def ask(
        self, vm: str, command: str, arguments: dict[str, Any] | None = None, timeout_s: int = ANSWER_S
    ) -> Any:
        return await self.on_domain(vm, lambda domain: _ask(domain, vm, command, arguments or {}, timeout_s))

    async def has_agent(self, vm: str) -> bool:
        return await self._call(vm, lambda d: has_agent(d.find(vm)))

    async def open_port(self, vm: str) -> str:
        xml = await self.on_domain(vm, lambda domain: domain.XMLDesc())
        return next((port for port in (MINI_PORT, AGENT_PORT) if is_open(xml, port)), "")

    async def mini_socket(self, vm: str) -> Path:
        xml = await self._call(vm, lambda d: d.xml(vm), self._threads)
        return self._settings.seen_from_here(guest_socket(xml))

    async def activity(self, vm: str, *, with_io: bool) -> tuple[int, float]:
        def count(domain: Any) -> tuple[int, float]:
            processes = Processes(self._settings)
            if processes.is_frozen(domain):
                raise Refused(f"{vm} is frozen: this host has no lease")
            return _io_count(domain, domain.XMLDesc()) if with_io else 0, processes.run_delay_s(domain)

        return await self.on_domain(vm, count)

    async def note_frozen(self, vm: str, frozen: bool) -> None:
        kind, element = libvirt().VIR_DOMAIN_METADATA_ELEMENT, "<frozen/>" if frozen else None
        await self._call(vm, lambda d: d.find(vm).setMetadata(kind, element, "freeze", _FROZEN_URI))

    async def is_noted(self, vm: str) -> bool:
        xml = await self._call(vm, lambda d: d.find(vm).XMLDesc())
        return ElementTree.fromstring(xml).find(f"metadata/{{{_FROZEN_URI}}}frozen") is not None

    async def on_domain(self, vm: str, work: Callable[[Any], T]) -> T:
        """Do blocking work on the domain of a running VM."""

        def run(domains: Domains) -> T:
            if getattr(self._thread, "domains", None) is not domains:  # libvirtd was restarted
                self._thread.connection, self._thread.domains = libvirt().open(self._settings.uri), domains
            domains.running(vm, "only running guests take commands")
            return work(self._thread.connection.lookupByName(domains.specs.name_of(vm)))

        return await self._call(vm, run, self._threads)


def is_open(xml: str, port: str) -> bool:
    """Whether a program in the guest has the port open. The ports of a guest that hangs stay open."""
    path = f"devices/channel/target[@name='{port}'][@state='connected']"
    return ElementTree.fromstring(xml).find(path) is not None


def has_agent(domain: Any) -> bool:
    return is_open(domain.XMLDesc(), AGENT_PORT)


def _io_count(domain: Any, xml: str) -> int:
    reads, _, writes, _, _ = domain.blockStats("")
    nics = ElementTree.fromstring(xml).iterfind("devices/interface/target[@dev]")
    return int(reads + writes + sum(domain.interfaceStats(nic.get("dev"))[5] for nic in nics))


def _ask(domain: Any, vm: str, command: str, arguments: dict[str, Any], timeout_s: int) -> Any:
    import libvirt_qemu

    lv, question = libvirt(), json.dumps({"execute": command, "arguments": arguments})
    began_s = time.monotonic()
    try:
        return json.loads(libvirt_qemu.qemuAgentCommand(domain, question, timeout_s, 0))["return"]
    except lv.libvirtError as error:
        # Error codes do not help: libvirt 9 has one for a missing and for a late agent. Around the command's
        # name, libvirt's text may be in any language.
        _, named, message = (error.get_error_message() or "").partition(command)
        if named:
            raise Rejected(vm, message.partition(": ")[2] or message) from None
        if error.get_error_domain() == lv.VIR_FROM_RPC or error.get_error_code() in (
            lv.VIR_ERR_NO_DOMAIN,
            lv.VIR_ERR_OPERATION_INVALID,
        ):
            raise
        if not has_agent(domain):
            raise NoAgent(f"{vm}: its guest runs no qemu-guest-agent") from None
        late = error.get_error_code() in (lv.VIR_ERR_AGENT_UNRESPONSIVE, _COMMAND_TIMEOUT)
        text = f"{vm}: its guest's agent does not answer: {error.get_error_message()}"
        raise NoAnswer(text, timed_out=late and time.monotonic() - began_s > SYNC_S / 2) from None
