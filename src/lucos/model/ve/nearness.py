"""What the rule `near` knows and does for one VE, as `luc near` shows it."""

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
    """What a host has measured of the users of a port, or of an address.

    `rtt_ms` is the round trip between them and the host, None if it is unknown. `onward_ms` is the estimate
    from there to the site of the nearest VM that serves them. `trips_per_s` is None for an address.
    """

    node: str
    site: str
    of: str
    trips_per_s: float | None
    rtt_ms: float | None
    onward_ms: float | None


class Nearness(msgspec.Struct, frozen=True):
    """`follower` is the host that decides for the VE."""

    ve: str
    follower: str
    vms: tuple[NearVm, ...]
    sightings: tuple[Sighting, ...]
