"""What a site tells the coordinator of a migration to another site."""

from __future__ import annotations

import msgspec

from lucos.model.entities import Instance, VirtualEnvironment, VmSpec


class Departure(msgspec.Struct, frozen=True):
    """VMs that are to leave their site.

    `ve`: their whole VE, with the specs that the site has now.
    `vms`: the VMs as they run. A stopped VM has no host.
    `booted`: the running specs of those that have pending changes.
    """

    ve: VirtualEnvironment
    vms: tuple[Instance, ...]
    booted: tuple[VmSpec, ...] = ()
