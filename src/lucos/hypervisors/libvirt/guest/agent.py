"""Requests to qemu-guest-agent, which serves one at a time, in the order in which they were sent."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from threading import local
from typing import Any, TypeVar
from xml.etree import ElementTree

from lucos.actors.ports import AGENT_PORT
from lucos.errors import OperationFailed
from lucos.hypervisors.libvirt.actions.migration import Call
from lucos.hypervisors.libvirt.connection import libvirt
from lucos.hypervisors.libvirt.domains import Domains

ANSWER_S = 10
SYNC_S = 3
"""After a miss libvirt first sends `guest-sync`, and waits this long for it at least."""
# libvirtd has 20 workers. A guest that hangs occupies one for seconds.
_THREADS = 12
_COMMAND_TIMEOUT = 112
"""VIR_ERR_AGENT_COMMAND_TIMEOUT, which the Python binding of Debian 12 has no name for."""

T = TypeVar("T")


class NoAgent(OperationFailed):
    """No program in the guest has the agent's port open."""


class NoAnswer(OperationFailed):
    """The agent has its port open, and has not answered. It may still carry out the request.

    Unless it `timed_out`, libvirt may not have asked: it waits for another request, or has dropped the agent.
    """

    def __init__(self, message: str, *, timed_out: bool = False) -> None:
        super().__init__(message)
        self.timed_out = timed_out


class Rejected(OperationFailed):
    """The agent answered with an error. It has no error codes, only the text `said`."""

    def __init__(self, vm: str, said: str) -> None:
        super().__init__(f"{vm}: its guest's agent: {said}")
        self.said = said


class GuestAgents:
    """Each thread has its own connection, as libvirtd carries out only five calls of a client at once."""

    def __init__(self, uri: str, call: Call) -> None:
        self._uri, self._call = uri, call
        self._threads = ThreadPoolExecutor(_THREADS, "guest-agent")
        self._thread = local()

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)

    async def ask(
        self, vm: str, command: str, arguments: dict[str, Any] | None = None, timeout_s: int = ANSWER_S
    ) -> Any:
        """Return the agent's result. Raises the errors above, or `Refused` if the VM does not run."""
        return await self.on_domain(vm, lambda domain: _ask(domain, vm, command, arguments or {}, timeout_s))

    async def on_domain(self, vm: str, work: Callable[[Any], T]) -> T:
        """Do blocking work on the domain of a running VM."""

        def run(domains: Domains) -> T:
            if getattr(self._thread, "domains", None) is not domains:  # libvirtd was restarted
                self._thread.connection, self._thread.domains = libvirt().open(self._uri), domains
            domains.running(vm, "only running guests take commands")
            return work(self._thread.connection.lookupByName(domains.specs.name_of(vm)))

        return await self._call(vm, run, self._threads)


def is_open(xml: str, port: str) -> bool:
    """Whether a program in the guest has the port open. The ports of a guest that hangs stay open."""
    path = f"devices/channel/target[@name='{port}'][@state='connected']"
    return ElementTree.fromstring(xml).find(path) is not None


def has_agent(domain: Any) -> bool:
    return is_open(domain.XMLDesc(), AGENT_PORT)


def _ask(domain: Any, vm: str, command: str, arguments: dict[str, Any], timeout_s: int) -> Any:
    import libvirt_qemu

    lv, question = libvirt(), json.dumps({"execute": command, "arguments": arguments})
    began_s = time.monotonic()
    try:
        return json.loads(libvirt_qemu.qemuAgentCommand(domain, question, timeout_s, 0))["return"]
    except lv.libvirtError as error:
        # Error codes do not help: libvirt 9 has one for a missing and for a late agent. Around the command's
        # name, libvirt's text may be in any language.
        _, named, said = (error.get_error_message() or "").partition(command)
        if named:
            raise Rejected(vm, said.partition(": ")[2] or said) from None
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
