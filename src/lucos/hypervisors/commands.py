"""Commands in guests, by qemu-guest-agent: begun there, and asked after until they have ended."""

from __future__ import annotations

import asyncio
import json
import time
from base64 import b64decode, b64encode
from typing import Any

from lucos.actors.ports import Ran, RunCommand
from lucos.errors import OperationFailed
from lucos.hypervisors.connection import libvirt
from lucos.hypervisors.domains import Domains
from lucos.hypervisors.migration import Call

# An answer with both streams, in base64, is a message between agents.
STREAM_BYTES_MAX = 1024 * 1024
_ANSWER_S = 10
_FIRST_S, _LAST_S = 0.05, 1.0
"""Between two questions whether it has ended; the guest's agent tells nobody by itself."""
# The line comes by standard input, so that no shell's quotes are needed; the command itself has none.
_SHELL = 'line=$(cat); exec </dev/null; eval "$line"'


async def run_command(call: Call, request: RunCommand) -> Ran:
    """Run the line, or wait for the process of an earlier one, for `for_s` at most."""
    vm, until_s = request.vm, time.monotonic() + request.for_s
    pid = request.pid
    if not pid:
        shell = {"path": "/bin/sh", "arg": ["-c", _SHELL], "capture-output": True}
        line = b64encode(request.line.encode()).decode()
        pid = (await _ask(call, vm, "guest-exec", {**shell, "input-data": line}))["pid"]
    pause_s = _FIRST_S
    while True:
        status = await _ask(call, vm, "guest-exec-status", {"pid": pid})
        if status["exited"]:
            out, err = (b64decode(status.get(name, "")) for name in ("out-data", "err-data"))
            # A signal ends it as shells say it.
            code = status.get("exitcode", 128 + status.get("signal", 0))
            cut = max(len(out), len(err)) > STREAM_BYTES_MAX
            return Ran(pid, code, out[:STREAM_BYTES_MAX], err[:STREAM_BYTES_MAX], cut)
        if time.monotonic() + pause_s > until_s:
            return Ran(pid)
        await asyncio.sleep(pause_s)
        pause_s = min(1.5 * pause_s, _LAST_S)


async def _ask(call: Call, vm: str, command: str, arguments: dict[str, Any]) -> dict[str, Any]:
    import libvirt_qemu

    lv, question = libvirt(), json.dumps({"execute": command, "arguments": arguments})

    def ask(domains: Domains) -> str:
        domain = domains.running(vm, "only running guests take commands")
        try:
            return str(libvirt_qemu.qemuAgentCommand(domain, question, _ANSWER_S, 0))
        except lv.libvirtError as error:
            if error.get_error_code() == lv.VIR_ERR_AGENT_UNRESPONSIVE:
                why = "its guest has no agent that answers"
                hint = "it may still be booting; if not, install qemu-guest-agent in it"
            else:
                why, hint = f"its guest's agent: {error.get_error_message()}", ""
            other = "luc exec --ssh needs none"
            raise OperationFailed(f"{vm}: {why}", hint=f"{hint}, or {other}" if hint else other) from None

    answer: dict[str, Any] = json.loads(await call(vm, ask))["return"]
    return answer
