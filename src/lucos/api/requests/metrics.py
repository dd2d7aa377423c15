"""Requests for Prometheus and for the web UI."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from lucos.api.energy import EnergyRow, PowerHistory
from lucos.api.metrics import ScrapeTarget, StorageCapacity
from lucos.api.overview import WINDOW_MAX, HostRows, LoadSeries, LucOverview, VmRows
from lucos.api.requests.base import Request
from lucos.api.web import WEB_PORT

_Offset = Annotated[int, Meta(ge=0, le=2**31)]
_Count = Annotated[int, Meta(ge=0, le=WINDOW_MAX)]
_Words = Annotated[str, Meta(max_length=200)]


def _one_of(words: str) -> Meta:
    """In Python, `$` alone also matches before a last newline."""
    return Meta(
        pattern=rf"^({'|'.join(words.split())})(?!\n)$", description=f"one of {', '.join(words.split())}"
    )


class Metrics(Request[str], frozen=True):
    """The last sample of the asked host, in Prometheus's text format."""


class ScrapeTargets(Request[list[ScrapeTarget]], frozen=True):
    """All hosts that joined and were not removed, also those that are down."""

    port: Annotated[int, Meta(ge=1, le=65535)] = WEB_PORT


class SiteMetrics(Request[str], frozen=True):
    """As `metrics`, of a host of another autonomous site. Only the primary site gets them."""

    site: str
    host: str = ""


class SiteScrapeTargets(Request[list[ScrapeTarget]], frozen=True):
    """The hosts of the selected `sites`, with a site label. Other sites are scraped `via` this HOST:PORT."""

    via: str
    sites: str = "all"
    port: Annotated[int, Meta(ge=1, le=65535)] = WEB_PORT


class Capacity(Request[StorageCapacity], frozen=True):
    """The free space on the hosts' drives and in the image store."""


class Energy(Request[list[EnergyRow]], frozen=True):
    """Each host's watts, and the kWh used and saved."""


class EnergyHistory(Request[PowerHistory], frozen=True):
    """Each host's load history and power curve. The arguments override the settings of power saving."""

    spare: Annotated[int, Meta(ge=1, le=1000)] | None = None
    copy_gib: Annotated[int, Meta(ge=0, le=2**31)] | None = None


class Overview(Request[LucOverview], frozen=True):
    """The cluster at a glance, from the last survey.

    `site`: take the hosts from this site.
    `fresh`: wait up to 0.8 s for a new survey, as after a change.
    `all_sites`: include the last known state of other autonomous sites.
    """

    site: str = ""
    fresh: bool = False
    all_sites: bool = False


class VmWindow(Request[VmRows], frozen=True):
    """`count` VMs from `offset` on, also stopped ones, from the last survey.

    `search`: words that must all be in its name, host, image, address, owner or tags.
    `state`: that of a VM, or `moving`, `trouble` or `at-risk`.
    `all_sites`: add the last known rows of other autonomous sites, as `SITE/NAME`. `site` may be a selector.
    """

    offset: _Offset = 0
    count: _Count = 100
    search: _Words = ""
    state: str = ""
    tags: tuple[str, ...] = ()
    site: str = ""
    node: str = ""
    ve: str = ""
    sort: Annotated[
        str, _one_of("id state node cpu memory_mib cpu_demand_pct cpu_used_pct image address owner")
    ] = "id"
    descending: bool = False
    fresh: bool = False
    all_sites: bool = False


class HostWindow(Request[HostRows], frozen=True):
    """`count` hosts from `offset` on, from the last survey.

    `search`: words that must all be in its name, site or address.
    `state`: the status of a host, or `draining` or `trouble`.
    `sort`: `cpu` and `memory` are the shares in use.
    `all_sites`: add the last known rows of other autonomous sites, as `SITE/NAME`. `site` may be a selector.
    """

    offset: _Offset = 0
    count: _Count = 100
    search: _Words = ""
    state: str = ""
    site: str = ""
    sort: Annotated[str, _one_of("name site status vms cpu memory")] = "name"
    descending: bool = False
    fresh: bool = False
    all_sites: bool = False


class LoadHistory(Request[LoadSeries], frozen=True):
    """The load of a `vm`, of the host `node`, or else of the cluster. VMs' need `luc web enable`."""

    vm: str = ""
    node: str = ""
    span: Annotated[str, _one_of("hour day week")] = "hour"
