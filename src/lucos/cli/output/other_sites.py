"""Adds the rows of other autonomous sites to a listing."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, TypeVar

from msgspec.structs import replace

from lucos.api.client import Client, OnEvent
from lucos.api.requests import Request
from lucos.cli.output.render import Column
from lucos.cli.site_choice import SELECTED
from lucos.common.errors import UnknownObject
from lucos.common.plain import lasted

T = TypeVar("T")

LAST_SEEN = Column(
    "LAST SEEN",
    lambda row: f"{lasted(row.age_s)} ago" if getattr(row, "age_s", 0) else "",
    lambda _: "yellow",
    keep=True,
)


def rows_of_sites(
    client: Client,
    own_rows: Callable[[Client], list[T]],
    request: Request[list[Any]],
    on_warning: OnEvent,
    *,
    local: bool = False,
) -> list[T]:
    """This site's rows, then those that `request` lists. A name or tag is unknown only if no site has it."""
    selected = SELECTED.get()
    request = replace(request, sites=tuple(site.name for site in selected))

    def other_rows() -> list[T]:
        return [] if local or client.site else client.call(request, on_event=on_warning)

    if selected and not _own_site():
        return other_rows()
    try:
        rows = own_rows(Client(client.path, _own_site()) if selected else client)
    except UnknownObject:
        if rows := other_rows():
            return rows
        raise
    return rows + other_rows()


def _own_site() -> str:
    """Empty unless a selector includes this site."""
    return next((site.name for site in SELECTED.get() if site.is_local), "")


def site_columns(columns: Sequence[Column]) -> list[Column]:
    """The first column has `SITE/NAME` for other sites. With a selector, the site gets its own column."""
    if not SELECTED.get() or any(column.title == "SITE" for column in columns):
        return [*columns, LAST_SEEN]
    first, here = columns[0], _own_site()
    return [
        Column("SITE", lambda row: first.cell(row).rpartition("/")[0] or here, keep=True),
        first._replace(cell=lambda row: first.cell(row).rpartition("/")[2]),
        *columns[1:],
        LAST_SEEN,
    ]
