"""[users] of a scenario."""

from __future__ import annotations

from collections.abc import Iterator
from math import comb

from lucos.environments.publishing.ports import PORTS_MAX
from lucos.simulator.inputs.fields import AtLeastOne, Count, NotNegative, Positive, Share, Table

# The best placement in hindsight is found by trying all.
PLACEMENTS_MAX = 5000


class UsersTable(Table, frozen=True):
    """[users]: `ves` more VEs, each with `vms` VMs behind one published port, and with `count` users.

    A VE's users stay at a site for `stay_s`, give or take a half. Then they go to another within `travel_s`.
    The share `scattered` is always spread over all sites. A user enters at a host of its own site, which is
    `rtt_ms` away, and waits for `trips_per_s` round trips a second. With `near` the VMs have that rule.
    Each VM has written `disk_gib`, which a move copies.
    """

    ves: Count = 0
    vms: AtLeastOne = 1
    near: bool = True
    count: AtLeastOne = 200
    stay_s: Positive = 14400.0
    travel_s: NotNegative = 1800.0
    scattered: Share = 0.1
    rtt_ms: Positive = 5.0
    trips_per_s: Positive = 0.5
    memory_mib: AtLeastOne = 4096
    disk_gib: Count = 0


def users_problems(table: UsersTable, sites: int, largest_mib: float) -> Iterator[tuple[str, str, str]]:
    """Yield (dotted field, message, hint) for each error in [users]."""
    if not table.ves:
        return
    if sites < 2:
        yield "users.ves", "users move between sites, and there is one site", "add sites = 3 to [platform]"
    if table.ves > PORTS_MAX:
        yield "users.ves", f"{table.ves} VEs need more than the {PORTS_MAX} ports of a cluster", "lower ves"
    if comb(sites, min(table.vms, sites)) > PLACEMENTS_MAX:
        words = f"{table.vms} VMs on {sites} sites have too many placements to find the best one"
        yield "users.vms", words, "lower vms"
    if table.memory_mib > largest_mib:
        yield "users.memory_mib", f"the largest host has {largest_mib:.0f} MiB", "lower memory_mib"
    if table.rtt_ms > 10_000:
        yield "users.rtt_ms", "no connection has a round trip of more than 10 s", "lower rtt_ms"
