"""Says when a witness would help, and when the cluster's witness does not."""

from __future__ import annotations

from collections.abc import Collection

from lucos.api.answers import Finding, Status
from lucos.common.plain import listed
from lucos.overlay import Member

CHECK = "witness"


def judge_witness(node: str, hosts: Collection[Member], voters: Collection[str]) -> list[Finding]:
    witness = next((host for host in hosts if host.witness), None)
    sites = {host.node: host.site for host in hosts if not host.witness}
    if witness is None:
        if len(sites) != 2 or len(voters) != 1:
            return []
        text = (
            f"none, so the cluster does not survive the loss of {listed(voters)}; "
            "luc cluster join --witness on a small third machine changes that"
        )
        return [Finding(node, CHECK, Status.OK, text)]
    if len({*sites, *voters} - {witness.node}) < 2:
        text = f"{witness.node} gets a vote only beside two other hosts"
        return [Finding(node, CHECK, Status.WARNING, text, "luc cluster invite adds a host")]
    if len({*sites.values()}) == 2 and witness.site in sites.values():
        text = f"{witness.node} is in one of the two sites, so the loss of a site can still cost the quorum"
        fix = "join the witness from a third place, with --site NAME"
        return [Finding(node, CHECK, Status.WARNING, text, fix)]
    role = "is a voter" if witness.node in voters else "is no voter now"
    return [Finding(node, CHECK, Status.OK, f"{witness.node} {role}")] if witness.present else []
