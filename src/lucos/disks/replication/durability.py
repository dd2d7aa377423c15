"""The durability of this host's disks, as its agent sets it and asks about it."""

from __future__ import annotations

from lucos.disks.guest.guest_disks import GuestDisks
from lucos.disks.replicas.choice import Policy
from lucos.images.blobs import Blobs


class Durability:
    """Saves and replicates disks. In each method, `vm` owns the disk and `image` is its origin."""

    def __init__(self, disks: GuestDisks, blobs: Blobs) -> None:
        self._disks = disks
        self._primaries = disks.replication.primaries
        self._blobs = blobs

    def save(self, disk: str, vm: str, image: str) -> None:
        """Commit the disk as it is now; its guest runs on."""
        self._disks.save(disk, vm, image, self._disks.mirror(disk))

    def replicate(
        self, disk: str, vm: str, image: str, on: bool, other_site: bool = False, group: str = ""
    ) -> None:
        """Enable or disable replication; see `Policy`. Enabling waits until in sync or degraded.

        A failure leaves the disk unchanged.
        """
        self._disks.replicate(disk, f"{vm}\n{image}" if on else "", Policy(other_site, group))
        primary = self._primaries.get(disk)
        # A clone that starts on another host gets no replica before all its data has followed.
        if on and primary and (primary.mirror.whole or primary.mirror.base.data_in != "pool"):
            primary.wait_in_sync()

    def unsaved(self, disks: list[str]) -> tuple[int, float]:
        """How many flushed bytes only this host may have, and since when (Unix time, for people)."""
        safe = {name for name, primary in [*self._primaries.items()] if primary.replica}
        mirrors = [self._disks.mirror(disk) for disk in disks if disk not in safe]
        times_s = [mirror.base.time_s for mirror in mirrors if mirror.modified_bytes]
        return sum(mirror.modified_bytes for mirror in mirrors), min(times_s, default=0.0)

    def replicas(self, disks: list[str]) -> str:
        """For people: which hosts keep the replicas of these disks, or why none does."""
        nodes, risk = set(), ""
        for primary in filter(None, map(self._primaries.get, disks)):
            if primary.risk and not primary.replica:
                return f"no host, so it is at risk: {primary.risk}"
            nodes.add(primary.replica)
            risk = risk or primary.risk
        nodes.discard("")
        settings = self._blobs.providers.settings
        counted = self._blobs.records.apart  # by `CopyCounter`
        once = bool(nodes) and not counted and (settings.quorum or settings.replicas) < 2
        stored = "its image is in the image store, which may have one copy only"
        parts = ", ".join(sorted(nodes)), risk and f"at risk: {risk}", stored if once else ""
        return "; ".join(filter(None, parts))
