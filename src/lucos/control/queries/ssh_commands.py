"""The commands that log in to a VM."""

from __future__ import annotations

from lucos.model import VirtualEnvironment, VmSpec
from lucos.model.ve.network import TCP
from lucos.model.vm.template import account_of

SSH_PORT = 22


def ssh_commands(ve: VirtualEnvironment, spec: VmSpec, host: str) -> list[str]:
    """The ways to a cloud guest: through the agents, its LANs, and published ports at the address `host`."""
    if spec.cloud_init is None:
        return []
    user = account_of(spec) or "USER"
    return [
        *([f"luc ssh {user}@{spec.id}"] if spec.interface else ()),
        *(f"ssh {user}@{address}" for address in map(spec.address_on, spec.links) if address),
        *(
            f"ssh -p {each.port} {user}@{each.address or host}"
            for each in ve.published
            if (each.vms, each.at, each.protocol) == ((spec.id,), SSH_PORT, TCP)
        ),
    ]
