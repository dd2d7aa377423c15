"""Recognises hosts of 0.3.0 or earlier by their registry records, also while they are off."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from lucos.common.errors import Refused
from lucos.common.plain import listed
from lucos.control.roster import Named


def hosts_up_to_0_3(hosts: Mapping[str, Named]) -> tuple[str, ...]:
    return tuple(sorted(name for name, host in hosts.items() if host.witness is msgspec.UNSET))


def refuse_older_hosts(hosts: Mapping[str, Named], feature: str) -> None:
    if older := hosts_up_to_0_3(hosts):
        raise Refused(
            f"LUC OS on {listed(older, 3)} is too old for {feature}",
            hint="luc cluster upgrade FILE.deb upgrades all hosts; luc host rm removes a lost host",
        )
