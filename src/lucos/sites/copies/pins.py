"""Which sites get a pinned image, and from whom. Sans-IO.

1. A `Grant` in the shared settings names pins and sites. These sites and each pin's origin are its members.
2. The members form a binary tree: the origin, the sites that can be dialled, then those behind NAT.
3. In each round, a member that lacks the image asks its parent and at most three other members.
4. A member sends to `UPLOADS_MAX` members at a time, and each image to `RECEIVERS_MAX` of them.
5. A member that has asked all others in vain insists, which lifts the second limit.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from enum import StrEnum
from hashlib import sha256

import msgspec

from lucos.model.site_selector import SiteSelector
from lucos.sites.shared.log import Entries
from lucos.sites.shared.sections import Section
from lucos.sites.shared.tags import SITE_TAGS
from lucos.storage.copies.pinned import Alias
from lucos.storage.copies.protocol import Pin as Pin

UPLOADS_MAX = 2
RECEIVERS_MAX = 8
HEAD_START_ROUNDS = 2
"""At first only its children ask a site, so that the top of the tree is served first."""


class Grant(msgspec.Struct, frozen=True, omit_defaults=True):
    pins: tuple[Pin, ...]
    sites: str
    alias: Alias | None = None

    def includes(self, entries: Entries, pin: Pin, site: str) -> bool:
        tags = SITE_TAGS.one_in(entries, site) or ()
        return site == pin.origin or SiteSelector.parse(self.sites).matches(site, tags)


GRANTS = Section("image-pins/", Grant)
"""By purpose, such as `rollout/till`."""
OFFERED = Section(f"{GRANTS.prefix}offer/", Grant)


class Wanted(msgspec.Struct, frozen=True):
    pin: Pin
    alias: Alias | None


class Reply(StrEnum):
    SENDING = "sending"
    MISSING = "missing"
    BUSY = "busy"
    EXHAUSTED = "exhausted"


def with_pins(entries: Entries, purpose: str, pins: Iterable[Pin], sites: str) -> Entries:
    """Have the sites of a selector fetch and keep these pins. No pins end the grant."""
    distinct = {pin.image: pin for pin in pins}
    return GRANTS.edited(entries, {purpose: Grant((*distinct.values(),), sites) if distinct else None})


def wanted_by(entries: Entries, site: str) -> dict[str, Wanted]:
    """By the pin's image."""
    grants = sorted(GRANTS.all_in(entries).values(), key=lambda grant: grant.alias is not None)
    return {
        pin.image: Wanted(pin, grant.alias)
        for grant in grants
        for pin in grant.pins
        if grant.includes(entries, pin, site)
    }


def members_of(entries: Entries, image: str, sites: Iterable[str]) -> list[str]:
    naming = [(grant, pin) for grant in GRANTS.all_in(entries).values() for pin in grant.pins]
    naming = [(grant, pin) for grant, pin in naming if pin.image == image]
    return [site for site in sites if any(grant.includes(entries, pin, site) for grant, pin in naming)]


def receivers_with(receivers: tuple[str, ...], site: str, *, insists: bool) -> tuple[str, ...]:
    """The sites that a member serves, once `site` has asked."""
    is_admitted = site not in receivers and (insists or len(receivers) < RECEIVERS_MAX)
    return (*receivers, site) if is_admitted else receivers


class Search:
    """One site's search for a member that sends it an image."""

    def __init__(self, site: str, origin: str) -> None:
        self._site, self._origin = site, origin
        self._rounds = 0
        self._refused_in_round = 0
        self._source = ""
        self.insists = False

    def next_round(self, members: Collection[str], relayed: Collection[str]) -> list[str]:
        """The sites to ask, in order."""
        tree = sorted({*members, self._site}, key=lambda it: (it != self._origin, it in relayed, it))
        self._rounds += 1
        self.insists = 0 < self._refused_in_round < self._rounds - len(tree)
        parent, wide_parent = self._parent(tree, UPLOADS_MAX), self._parent(tree, RECEIVERS_MAX)
        if self._rounds <= HEAD_START_ROUNDS:
            found = {parent} - {*relayed}
        else:
            found = {parent, self._in_turn(tree)} | ({wide_parent} - {*relayed})
        ranked = sorted(
            found | {self._source}, key=lambda it: (it != self._source, it in relayed, it != parent, it)
        )
        return [site for site in ranked if site in members and site != self._site]

    def note(self, site: str, reply: Reply) -> None:
        if reply is Reply.SENDING:
            self._source = site
        elif reply is Reply.BUSY:
            self._refused_in_round = 0
        elif reply is Reply.EXHAUSTED:
            self._refused_in_round = self._refused_in_round or self._rounds

    def _parent(self, tree: Sequence[str], children: int) -> str:
        return tree[max(tree.index(self._site) - 1, 0) // children]

    def _in_turn(self, tree: Sequence[str]) -> str:
        """Each site goes through all members in an order of its own."""
        shuffled = sorted(tree, key=lambda it: sha256(f"{self._site} {it}".encode()).digest())
        return shuffled[self._rounds % len(shuffled)]
