"""Cluster summaries for the web UI. Each result has a bounded size, however large the cluster is."""

from __future__ import annotations

import msgspec

from lucos.api.answers import NodeRow, VmRow
from lucos.model.energy import WattsSource
from lucos.model.ready import ready

SITES_SHOWN, HOSTS_SHOWN, VMS_SHOWN, CONCERNS_SHOWN, MOVES_SHOWN, TAGS_SHOWN = 24, 48, 24, 20, 20, 50
WINDOW_MAX = 500


class Totals(msgspec.Struct):
    """Totals of a site or of the cluster. Loads cover only the hosts that answer.

    `hosts_down`: the number of unreachable hosts.
    `hosts_troubled`: the number of reachable hosts with a violation or a condition.
    `hosts_asleep`: the number of hosts that sleep or are waking. They are not down.
    `watts`: the power of the hosts that report it, from `watts_sources`.
    """

    name: str = ""
    hosts: int = 0
    hosts_down: int = 0
    hosts_troubled: int = 0
    vms: int = 0
    cpu_capacity_pct: float = 0.0
    cpu_demand_pct: float = 0.0
    memory_capacity_mib: float = 0.0
    memory_used_mib: float = 0.0
    hosts_asleep: int = 0
    watts: float = 0.0
    watts_sources: tuple[WattsSource, ...] = ()


class VmMark(msgspec.Struct, frozen=True):
    """A VM on its host's tile in the overview."""

    id: str
    state: str
    cpu_demand_pct: float
    migrating_to: str = ""


class SiteMark(msgspec.Struct, frozen=True):
    """The last known state of another autonomous site.

    `state`: `up`, `trouble`, `unreachable`, or `unknown` until its first answer.
    `age_s`: the age of its counts and rows; null if it has never answered.
    """

    name: str
    state: str
    age_s: float | None
    hosts: int
    vms: int
    running: int


class Concern(msgspec.Struct, frozen=True):
    """What needs attention.

    `kind`: `registry`, `host`, `vm`, `degraded` for lost redundancy, or `risk` for a VM that is at risk.
    With `all_sites` also `rollout`, `site` for a site's fault, `unreachable`, or `sites` for many of those.
    """

    kind: str
    subject: str
    text: str


class MoveRow(msgspec.Struct, frozen=True):
    """A live migration, or the failover of a lost VM.

    `state`: `moving`, `done`, `failed`, or `restart`, which names no hosts.
    `began_s`: Unix time, as is `ended_s`, which is 0 while it moves.
    `detail`: its progress or result.
    """

    vm: str
    source: str
    destination: str
    why: str
    state: str
    began_s: float
    ended_s: float = 0.0
    detail: str = ""


@ready
class LucOverview(msgspec.Struct, frozen=True):
    """A cluster at a glance.

    `time_s`: Unix time on the asked host, `node`.
    `age_s`: how long ago the survey began.
    `complete`: false until the first survey has ended.
    `states`: how many VMs match each `state` of `vmwindow`.
    `tags`: how many VMs have each of the 50 commonest tags.
    `sites`: at most 24 of `sites_total`.
    `hosts`: by site and name. Of more than 48 it has 24, and prefers those in trouble.
    `vms`: at most 24 for each of these hosts. With more than 48 hosts, only migrating or troubled VMs.
    `concerns`: at most 20 of `concerns_total`, the worst first.
    `moves`: at most 20: those under way, then the latest.
    `other_sites`: with `all_sites`. They are not in `sites`, `sites_total`, `hosts`, `vms` and `moves`.
    `site_tags`: with `all_sites`, the autonomous sites that have each tag.
    """

    node: str
    time_s: float
    age_s: float
    complete: bool
    simulated: bool
    totals: Totals
    ves: int
    states: dict[str, int]
    tags: dict[str, int]
    sites: list[Totals]
    sites_total: int
    hosts: list[NodeRow]
    vms: dict[str, list[VmMark]]
    concerns: list[Concern]
    concerns_total: int
    moves: list[MoveRow]
    other_sites: list[SiteMark] = []
    site_tags: dict[str, list[str]] = {}


@ready
class VmRows(msgspec.Struct, frozen=True):
    """Some of the `total` VMs that match. A VM whose host does not answer has the state `unknown`."""

    total: int
    offset: int
    rows: list[VmRow]
    complete: bool


@ready
class HostRows(msgspec.Struct, frozen=True):
    """Some of the `total` hosts that match. One that does not answer, and is not yet `dead`, is `silent`."""

    total: int
    offset: int
    rows: list[NodeRow]
    complete: bool


@ready
class LoadSeries(msgspec.Struct, frozen=True):
    """Mean loads, the oldest first. Value `i` is of the Unix time `start_s + i * step_s`, or null if unknown.

    `cpu_capacity_pct`: of a VM, its virtual CPUs.
    `memory_used_mib`: of a VM, what its guest uses. Of hosts, what their VMs have.
    """

    start_s: float
    step_s: float
    cpu_demand_pct: list[float | None]
    cpu_used_pct: list[float | None]
    cpu_capacity_pct: list[float | None]
    memory_used_mib: list[float | None]
    memory_capacity_mib: list[float | None]


def login_link(url: str, secret: str) -> str:
    """Browsers do not send the part after `#`, so the secret is in no request line."""
    return f"{url}/#token={secret}"
