"""The driver of a witness. It needs no hypervisor, and answers only requests about the image store."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from functools import partial
from typing import NoReturn

from lucos.actors import Message
from lucos.actors.disks import Forget, Revert
from lucos.actors.ports import Curb, Guard, Performed, Sample, Sampled
from lucos.api.findings import Check, ok
from lucos.common.errors import ErrorKind, LucError, Refused
from lucos.hypervisors.adapters import Deliver
from lucos.hypervisors.common.volumes import Storage, StorageRequest
from lucos.hypervisors.disk_client import Disks
from lucos.hypervisors.settings import HypervisorSettings
from lucos.model import Platform
from lucos.storage import protocol


class NoHypervisor:
    platform = Platform()

    def __init__(self, settings: HypervisorSettings, deliver: Deliver) -> None:
        self._deliver = deliver
        self._refusal = f"{settings.node} is a witness, which runs no VMs"
        self.disks = Disks(settings.disks_dir, settings.disks_port, settings.node)
        self._storage = Storage(None, self.disks, deliver)

    def receive(self, message: Message, sender: str) -> None:
        reply, call_id = partial(self._deliver, sender), getattr(message, "call_id", 0)
        if isinstance(message, StorageRequest):
            self._storage.receive(message, sender)
        elif isinstance(message, Forget | Revert):
            changing = asyncio.get_running_loop().run_in_executor(None, self._change_store, message)
            changing.add_done_callback(lambda changed: reply(changed.result()))
        elif isinstance(message, Sample):
            reply(Sampled(call_id, time.monotonic()))
        elif call_id and isinstance(message, Guard | Curb):
            reply(Performed(call_id, True))
        elif call_id:
            reply(Performed(call_id, False, self._refusal, ErrorKind.REFUSED))

    def _change_store(self, request: Forget | Revert) -> Performed:
        try:
            if isinstance(request, Revert):
                return Performed(
                    request.call_id, True, version=self.disks.ask(protocol.Revert(request.image))
                )
            self.disks.ask(protocol.Forget([*request.images]))
        except LucError as error:
            return Performed(request.call_id, False, error.in_full, error.kind)
        return Performed(request.call_id, True)

    def describe(self) -> dict[str, str]:
        return {"kind": "witness", "accel": "none"}

    async def start(self) -> None:
        pass

    async def close(self) -> None:
        await self._storage.close()

    async def _refuse(self, *_: str) -> NoReturn:
        raise Refused(self._refusal)

    console = screen = migration_progress = unsaved = _refuse


open_hypervisor = NoHypervisor


def checks(_settings: HypervisorSettings) -> Mapping[str, Check]:
    return {"hypervisor": lambda: [ok("a witness needs none")]}


def require(_settings: HypervisorSettings) -> None:
    pass


def running(_settings: HypervisorSettings) -> dict[str, str]:
    return {}
