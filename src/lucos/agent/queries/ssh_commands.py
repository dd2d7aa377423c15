"""The commands that log in to a VM."""

from __future__ import annotations

import re

from lucos.model import VirtualEnvironment, VmSpec
from lucos.model.ve.network import TCP

SSH_PORT = 22
# Their cloud images name the default account after the distribution.
_DISTRIBUTION = re.compile(r"(?<![a-z])(debian|ubuntu|fedora|rocky|almalinux|alpine)(?![a-z])")


def account_of(spec: VmSpec) -> str:
    """The account that has the VM's ssh keys, or a placeholder. Cloud images refuse root."""
    if spec.cloud_init and spec.cloud_init.user:
        return spec.cloud_init.user
    found = _DISTRIBUTION.search(spec.image.lower())
    return found[1] if found else "USER"


def ssh_commands(ve: VirtualEnvironment, spec: VmSpec, host: str) -> list[str]:
    """The ways to a cloud guest: through the agents, its LANs, and published ports at the address `host`."""
    if spec.cloud_init is None:
        return []
    user = account_of(spec)
    return [
        *([f"luc ssh {user}@{spec.id}"] if spec.interface else ()),
        *(f"ssh {user}@{address}" for address in map(spec.address_on, spec.links) if address),
        *(
            f"ssh -p {each.port} {user}@{each.address or host}"
            for each in ve.published
            if (each.vms, each.at, each.protocol) == ((spec.id,), SSH_PORT, TCP)
        ),
    ]
