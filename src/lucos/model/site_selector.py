"""Selects autonomous sites: `all`, `lyon,paris`, `tag:shop`, or a union such as `tag:shop,paris`. Sans-IO."""

from __future__ import annotations

import difflib
import re
from collections.abc import Collection, Mapping
from typing import NamedTuple

from lucos.common.errors import InputError, UnknownObject
from lucos.common.plain import listed
from lucos.model.tags import checked_tags

ALL, TAG, SITE = "all", "tag:", "site:"
"""`site:all` is a site that is called all."""
_NAME = re.compile(r"[a-z0-9][\w.-]*")

SiteTags = Mapping[str, Collection[str]]
"""The tags of every site, also of those that have none."""


class SiteSelector(NamedTuple):
    """Records and requests carry its text."""

    everywhere: bool = False
    names: frozenset[str] = frozenset()
    tags: frozenset[str] = frozenset()

    @classmethod
    def parse(cls, text: str) -> SiteSelector:
        """Raises `InputError`."""
        terms = {term.strip() for term in text.lower().split(",")}
        tags = checked_tags(term.removeprefix(TAG) for term in terms if term.startswith(TAG))
        names = {term.removeprefix(SITE) for term in terms - {ALL} if not term.startswith(TAG)}
        if not all(map(_NAME.fullmatch, names)):
            hint = "write NAME, tag:TAG or all, or several with commas; luc site ls lists sites and tags"
            raise InputError(f"{text!r} is not the name of a site, or a selector of sites", hint=hint)
        return cls(ALL in terms, frozenset(names), frozenset(tags))

    def __str__(self) -> str:
        names = [SITE + name if name == ALL else name for name in sorted(self.names)]
        return ALL if self.everywhere else ",".join([*names, *(TAG + tag for tag in sorted(self.tags))])

    def matches(self, site: str, tags: Collection[str]) -> bool:
        return self.everywhere or site in self.names or not self.tags.isdisjoint(tags)

    def matching(self, sites: SiteTags) -> list[str]:
        """For a stored selector, whose sites and tags may be gone."""
        return sorted(site for site, tags in sites.items() if self.matches(site, tags))

    def select(self, sites: SiteTags) -> list[str]:
        """For a selector that a user has just typed. Raises `UnknownObject` if a term matches no site."""
        known = {*sites, *(TAG + tag for tags in sites.values() for tag in tags)}
        if names := sorted(self.names - known):
            raise UnknownObject(f"there is no site {listed(map(repr, names))}", hint=_hint(names[0], known))
        if tags := sorted(tag for tag in self.tags if TAG + tag not in known):
            hint = f"{_hint(tags[0], known)}; luc site tag SITE {tags[0]} adds the tag"
            raise UnknownObject(f"no site has the tag {listed(map(repr, tags))}", hint=hint)
        return self.matching(sites)


def selector_of(names: Collection[str], sites: SiteTags | None = None) -> str:
    """A selector of exactly these sites. Uses the tags of `sites` where that is shorter."""
    choices = [SiteSelector(names=frozenset(names))]
    for tag in sorted({tag for tags in (sites or {}).values() for tag in tags}):
        tagged = SiteSelector(tags=frozenset([tag]))
        if (covered := {*tagged.matching(sites or {})}) <= {*names}:
            choices.append(tagged._replace(names=frozenset(names) - covered))
    return min(map(str, choices), key=len)


def _hint(word: str, terms: Collection[str]) -> str:
    words = difflib.get_close_matches(word, {term.removeprefix(TAG) for term in terms}, n=1)
    near = [term for each in words for term in (TAG + each, each) if term in terms]
    listing = "luc site ls lists the sites"
    return f"did you mean {' or '.join(near)}? {listing}" if near else listing
