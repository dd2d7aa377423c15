"""The decision to give a VM to another site, which is stored in the record of the VM's own disk.

Every boot, resume and local migration changes that record too. So the commit of a hand-over, its abort and a
failover all contend for one compare-and-swap, whether or not the VM has a lease.
"""

from __future__ import annotations

import msgspec

from lucos.common.errors import Refused


class Handover(msgspec.Struct, frozen=True):
    """The migration `key` offers the VM to `site`. Once `given`, this is a tombstone: no start succeeds."""

    key: str
    site: str
    given: bool = False


def check_not_given(vm: str, handover: Handover | None) -> None:
    if handover and handover.given:
        raise Refused(f"{vm} has migrated to the site {handover.site}", hint="luc ps shows where it runs")


def committed(key: str, handover: Handover | None) -> Handover | None:
    return Handover(key, handover.site, given=True) if handover and handover.key == key else handover


def aborted(key: str, handover: Handover | None) -> Handover | None:
    return None if handover and handover.key == key and not handover.given else handover
