"""Which host holds a pin, and the release of what hosts held that are gone.

`pins/BLOB/NUMBER/HOLDER` has the name of the host. Earlier releases left it empty. `holders/HOST` says that
a host has put its name on all of its pins. `HOLDER-removed` is a pin of a host that was removed, whose
disks may come back. It has a key of its own, so its release never hits a pin that the host has made again.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import suppress

from lucos.common.errors import Refused
from lucos.images.blobs.blobs import Blobs
from lucos.images.stores.base import NoObject

_HOLDERS = "holders/"
REMOVED = "-removed"


def pins_of(blobs: Blobs, blob: str = "", suffix: str = "") -> dict[str, str]:
    """The host of each pin ("" if it has no name) by its key; of one blob, or of all."""
    found, home = {}, blobs.records.home
    for entry in [*home.list(f"pins/{blob}/" if blob else "pins/")]:
        with suppress(NoObject):  # released just now
            if entry.key.endswith(suffix):
                found[entry.key] = home.get(entry.key).decode() if entry.size_bytes else ""
    return found


def all_named(blobs: Blobs) -> None:
    """Record that all of this host's pins carry its name."""
    blobs.records.home.put([(_HOLDERS + blobs.node, b"")])


def mark_removed(blobs: Blobs, node: str) -> None:
    """Keep the pins of a host that was removed until `release_removed`."""
    keys = [key for key, host in pins_of(blobs).items() if host == node and not key.endswith(REMOVED)]
    for key in keys:
        blobs.records.put(key + REMOVED, node.encode())
    blobs.records.delete(keys)
    blobs.records.home.delete([_HOLDERS + node])


def release_removed(blobs: Blobs, node: str) -> tuple[str, ...]:
    """Release the pins that `node` had when it was removed. Returns the removed hosts that have more."""
    pins = pins_of(blobs, suffix=REMOVED)
    if keys := [key for key, host in pins.items() if host == node]:
        blobs.records.delete(keys)
        blobs.freed()
    return tuple(sorted({*pins.values()} - {node}))


def orphans(blobs: Blobs, members: Callable[[], Collection[str]]) -> dict[str, str]:
    """The pins that none of the cluster's `members` holds, as in `pins_of`.

    Raises `Refused` while a pin without a host name may be a member's.
    """
    # Order matters: a recorded host has already named its pins, and a host joins before it pins.
    named = {entry.key.removeprefix(_HOLDERS) for entry in blobs.records.home.list(_HOLDERS)}
    pins, hosts = pins_of(blobs), {*members()}
    if "" in pins.values() and (unsure := ", ".join(sorted(hosts - named))):
        raise Refused(
            f"disks on {unsure} may need versions that are pinned without a host's name",
            hint=(
                "upgrade LUC OS there, then systemctl restart luc-disks; luc host rm HOST for a "
                "host that is permanently lost"
            ),
        )
    return {key: host for key, host in pins.items() if host not in hosts}
