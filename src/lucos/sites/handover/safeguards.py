"""What protects a VM in a site. A migration that no user has asked for keeps all of it."""

from __future__ import annotations

from collections.abc import Sequence

from lucos.environments.messages import Surveyed
from lucos.model import Node, VmSpec
from lucos.model.migration_cost import MoveCost, pool_shortage
from lucos.model.ve.span import Safeguard
from lucos.model.vm.durability import HOST, REPLICATED

FAILOVER_VOTERS = 3
"""Fewer voters lose their quorum with the VM's host."""


def provided(survey: Surveyed, spec: VmSpec, host: Node) -> frozenset[Safeguard]:
    """For a VM on `host`. Drained and failed hosts count too, since they will be back."""
    others = [member.site for member in survey.members if member.node != host.name and not member.witness]
    return _safeguards(spec, host.site, others, len(survey.members))


def offered(survey: Surveyed, spec: VmSpec, host: Node, disk_mib: int) -> frozenset[Safeguard]:
    """For a VM that would arrive on `host`. Only hosts that could take its disks now count."""
    others = [
        node.site
        for node in (snapshot.node for snapshot in survey.snapshots.values())
        if node.name != host.name
        and not (node.draining or node.refusal(spec.ve) or lacked_space(node, spec, disk_mib))
    ]
    return _safeguards(spec, host.site, others, sum(member.present for member in survey.members))


def lacked_space(node: Node, spec: VmSpec, disk_mib: int) -> str:
    if spec.pool_of() not in spec.pools and node.drive_room_mib < MoveCost(0.0, disk_mib).drive_mib:
        return "drive space"
    return pool_shortage(node, spec, {spec.pool_of(): disk_mib})


def _safeguards(spec: VmSpec, site: str, other_hosts: Sequence[str], voters: int) -> frozenset[Safeguard]:
    """`other_hosts` has the site of each other host."""
    if not other_hosts:
        return frozenset()
    found = {
        Safeguard.COPY: spec.durability != HOST,
        Safeguard.REMOTE_REPLICA: spec.durability == REPLICATED
        and spec.other_site
        and {*other_hosts} != {site},
        Safeguard.FAILOVER: spec.leased and voters >= FAILOVER_VOTERS,
    }
    return frozenset(safeguard for safeguard, holds in found.items() if holds)
