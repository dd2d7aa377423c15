"""API operations that connect users to a VM."""

from __future__ import annotations

from lucos.agent.calling import Called
from lucos.agent.operations import Operations
from lucos.agent.rows import address_of
from lucos.api import requests
from lucos.api.answers import Login
from lucos.environments.survey import find_ve, resolve_vm
from lucos.errors import Refused
from lucos.hypervisors.hostkeys import host_key


class CallingOperations(Operations):
    async def called(self, request: requests.Connect) -> tuple[str, Called]:
        """The VM's host, and the description of the connection for that host."""
        spec, node = await self.locate(request.vm)
        full, link = spec.id, spec.interface
        if link is None:
            hint = (
                f"[network] in its VE file gives it one when it first starts; luc console {full} needs none"
            )
            if address := address_of(spec):
                hint = f"it is on a LAN, at {address}: type ssh {address}"
            raise Refused(f"{full} is not on a VE network", hint=hint)
        return node, Called(full, link, request.port)

    async def login(self, request: requests.Login) -> Login:
        survey = await self._survey()
        vm = resolve_vm(survey, request.vm)
        # Only the record has the cloud-init settings; hosts do not report them.
        ve = find_ve(survey, vm.partition(".")[0])
        told = next((spec.cloud_init for spec in ve.vms if spec.id == vm), None) if ve else None
        if told is None:
            return Login(vm)
        return Login(vm, told.user, host_key(told.host_seed, vm).public if told.host_seed else "")
