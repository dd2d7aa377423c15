"""A target that one site offers to others. Sans-IO.

1. An admin signs an `Offer` into the shared settings. It has no secret.
2. Each selected site fetches its own key from the offering site, and records an ordinary target.
3. The offering site serves each caller one repository, which the caller's certificate selects.
4. A site that is no longer selected drops the target. Its backups stay.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

import msgspec

from lucos.model.ve.backup import Schedule

BUCKET_LIMIT_GIB = 1024


class Offer(msgspec.Struct, frozen=True):
    """`site` has the target, whose key has this `fingerprint`. `for_sites` is a selector."""

    site: str
    fingerprint: str
    for_sites: str
    append_only: bool = False
    schedule: Schedule | None = None
    site_limit_gib: int = 0

    def limit_bytes(self, free_bytes: int | None) -> int:
        """By default, a site leaves the other sites as much free space as it takes."""
        if self.site_limit_gib or free_bytes is None:
            return (self.site_limit_gib or BUCKET_LIMIT_GIB) << 30
        return free_bytes


def local_names(offers: Mapping[str, Offer], own: Collection[str]) -> dict[str, str]:
    """The name of each offer in a site that has the targets `own`. These keep their names."""
    names = {name: name for name in offers if name not in own}
    for name in sorted(offers.keys() - names.keys()):
        taken = {*own, *names.values()}
        numbered = (f"{name[:28]}-{number}" for number in range(2, len(taken) + 3))
        names[name] = next(each for each in numbered if each not in taken)
    return names
