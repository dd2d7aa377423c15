"""Filters and pages of lists.

A page token has the key of the last row. So it works on any host, and rows that come or go shift no others.
"""

from __future__ import annotations

import base64
from collections.abc import Sequence
from typing import Annotated, Any, NamedTuple, get_args, get_origin

import msgspec

from lucos.api import alerts, answers, backups, releases, web
from lucos.api.energy import EnergyRow
from lucos.api.requests.nodes import DeviceRow, LanRow
from lucos.model.ve import owners
from lucos.model.vm.pools import PoolRow
from lucos.web.problems import Problem

KEYS: dict[type, tuple[str, ...]] = {
    answers.VmRow: ("id", "node"),
    answers.NodeRow: ("name",),
    answers.PowerRow: ("node",),
    answers.VeRow: ("name",),
    answers.VjobRow: ("number", "name"),
    answers.CheckpointRow: ("ve", "number"),
    answers.DiskRow: ("name", "kind", "id"),
    answers.OperationRow: ("started_s", "id"),
    answers.ImageRow: ("name",),
    answers.VersionRow: ("version",),
    alerts.AlertRow: ("since_s", "id"),
    alerts.ReceiverRow: ("name",),
    answers.BmcRow: ("node",),
    backups.BackupRow: ("time_s", "id"),
    backups.TargetRow: ("name",),
    backups.ScheduleRow: ("ve", "target", "tag"),
    EnergyRow: ("node",),
    DeviceRow: ("host", "address", "device_class", "kind"),
    LanRow: ("name",),
    PoolRow: ("name", "host"),
    owners.QuotaRow: ("owner",),
    owners.UsageRow: ("month", "owner", "ve"),
    releases.HostRelease: ("node",),
    web.UserRow: ("name",),
    web.GroupRow: ("name",),
    web.TokenRow: ("name",),
    web.AuditRow: ("time_s", "node", "op"),
}
"""The unique sort key of each row type. Lists of other types are not paginated."""


class Paging(msgspec.Struct, frozen=True):
    """The parameters that each paged list takes.

    `filter`: `FIELD=VALUE`: only rows whose field is the value, or is a list that has it. All must hold.
    `page_size`: the most rows of one answer.
    `page_token`: the `next_page_token` of the answer before.
    """

    filter: Annotated[tuple[str, ...], msgspec.Meta(max_length=20)] = ()
    page_size: Annotated[int, msgspec.Meta(ge=1, le=10_000)] = 1000
    page_token: str = ""


class Listing(NamedTuple):
    """A list of `row`. It is the result, or that `field` of it."""

    row: type[msgspec.Struct]
    field: str = ""


def listing_of(result: Any) -> Listing | None:
    if result is answers.ImageList:
        return Listing(answers.ImageRow, "images")
    row = get_args(result)[0] if get_origin(result) is list else None
    return Listing(row) if row in KEYS else None


def page_of(result: Any, listing: Listing, paging: Paging) -> tuple[Any, str]:
    """The result with one page of its rows, and the token of the next page or ""."""

    def key(row: object) -> list[Any]:
        return [getattr(row, field) for field in KEYS[listing.row]]

    rows: Sequence[Any] = getattr(result, listing.field) if listing.field else result
    for text in paging.filter:
        field, equals, value = text.partition("=")
        if not equals or field not in listing.row.__struct_fields__:
            hint = f"write FIELD=VALUE with one of: {', '.join(listing.row.__struct_fields__)}"
            raise Problem.bad(f"{text[:80]!r} is not a filter", hint, 422)
        rows = [row for row in rows if _matches(getattr(row, field), value)]
    if paging.page_token:
        try:
            last = msgspec.json.decode(base64.urlsafe_b64decode(paging.page_token + "=="), type=list[Any])
            rows = [row for row in rows if key(row) > last]
        except (ValueError, TypeError, RecursionError):
            raise Problem.bad("this is no page token of this list", "send `next_page_token`", 422) from None
    page, token = sorted(rows, key=key)[: paging.page_size], ""
    if len(page) < len(rows):
        token = base64.urlsafe_b64encode(msgspec.json.encode(key(page[-1]))).decode().rstrip("=")
    return msgspec.structs.replace(result, **{listing.field: page}) if listing.field else page, token


def _matches(found: object, value: str) -> bool:
    if isinstance(found, list | tuple | dict):
        return any(_matches(each, value) for each in found)
    if isinstance(found, int | float) and not isinstance(found, bool):
        try:
            return found == float(value)
        except ValueError:
            return False
    return str(found).lower() == value.lower()
