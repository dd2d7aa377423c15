"""Tags: words that users put on VEs, disks and images, and by which commands select them."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Annotated

from msgspec import Meta

from lucos.common.errors import InputError

TAGS_MAX = 32
TAG_RULE = "1 to 63 of a-z, digits and - _ . : = /, beginning with a letter or digit"
_TAG = r"^[a-z0-9][a-z0-9_.:=/-]{0,62}\Z"
Tag = Annotated[str, Meta(pattern=_TAG, description=TAG_RULE, examples=["prod"])]
Tags = Annotated[tuple[Tag, ...], Meta(max_length=TAGS_MAX)]


def checked_tags(tags: Iterable[str]) -> tuple[str, ...]:
    """Validate, sort and deduplicate tags for storage. Raises `InputError`."""
    found = tuple(sorted({*tags}))
    for tag in found:
        if not re.match(_TAG, tag):
            raise InputError(f"{tag!r} is not a tag", hint=f"use {TAG_RULE}, such as prod or team=web")
    if len(found) > TAGS_MAX:
        raise InputError(f"{len(found)} tags are too many", hint=f"keep {TAGS_MAX} at most")
    return found


def changed_tags(tags: Iterable[str], add: Iterable[str], remove: Iterable[str]) -> tuple[str, ...]:
    """The tags after adding `add` and removing `remove`. Raises `InputError`."""
    added, removed = {*checked_tags(add)}, {*checked_tags(remove)}
    if both := added & removed:
        raise InputError(f"the tag {min(both)} is both added and removed", hint="name it once")
    return checked_tags({*tags, *added} - removed)


def has_tags(tags: Iterable[str], wanted: Iterable[str]) -> bool:
    """Whether `tags` includes all `wanted` tags."""
    return {*tags} >= {*wanted}
