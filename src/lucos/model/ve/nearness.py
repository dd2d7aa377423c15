"""The measurements and decisions of the rule `near` for one VE, as `luc near` shows them."""

from __future__ import annotations

import msgspec


class NearVm(msgspec.Struct, frozen=True):
    """`state` says why the VM stays, or when it will move. `last_move` says why the rule last moved it."""

    vm: str
    near: str
    node: str
    site: str
    state: str
    last_move: str = ""


class Sighting(msgspec.Struct, frozen=True):
    """A host's latency measurement for the clients of a port, or for an address.

    `rtt_ms` is the round trip between the clients and the host; None if unknown. `onward_ms` is the estimate
    from the host to the site of the nearest VM that serves them. `trips_per_s` is None for an address.
    """

    node: str
    site: str
    of: str
    trips_per_s: float | None
    rtt_ms: float | None
    onward_ms: float | None


class Nearness(msgspec.Struct, frozen=True):
    """The state of a VE's `near` rules. `follower` is the host that decides on the migrations."""

    ve: str
    follower: str
    vms: tuple[NearVm, ...]
    sightings: tuple[Sighting, ...]
