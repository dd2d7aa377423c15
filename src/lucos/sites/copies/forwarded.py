"""Signs for the standby copies that a command with `--site` concerns. The other site gets no key."""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress
from typing import Any

import msgspec
from msgspec.structs import replace

from lucos.access.forwarding.origin import ClientStream
from lucos.api import requests
from lucos.api.protocol import Envelope, op_at
from lucos.control.context import Context
from lucos.model import Event
from lucos.model.vm.durability import TO_SITE
from lucos.sites.copies.approval import FORWARDED, approve_or_warn, not_approved

_APPROVING = (requests.Run, requests.Deploy, requests.Apply, requests.Edit, requests.Give, requests.Rename)
_LINE_BYTES_MAX = 4096


class _Item(msgspec.Struct):
    item: Event


def kept_here(envelope: Envelope, request: requests.Request[Any]) -> tuple[Envelope, requests.Request[Any]]:
    """A request that needs further signatures is not forwarded. It gets the site as an argument."""
    match request:
        case requests.ProtectVe(undo=False, site="") if envelope.site:
            request = replace(request, site=envelope.site)
        case requests.RecoverSite() if envelope.site:
            request = replace(request, holder=envelope.site)
        case _:
            return envelope, request
    return replace(envelope, op=op_at("", request.op, envelope.owner)), request


class ApprovingStream(ClientStream):
    """Replaces the other site's warning of a missing approval by that approval, once."""

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        context: Context,
        site: str,
        request: requests.Request[Any],
    ) -> None:
        super().__init__(reader, writer)
        self._context, self._site, self._request = context, site.lower(), request
        self._watching, self._partial = isinstance(request, _APPROVING), b""

    async def write(self, data: bytes) -> None:
        data, self._partial = self._partial + data, b""
        while self._watching and b"\n" in data:
            line, _, data = data.partition(b"\n")
            if name := self._unapproved_ve(line):
                self._watching = False
                await approve_or_warn(self._context, self._site, name, self._names_holder)
            else:
                await super().write(line + b"\n")
        if self._watching and len(data) <= _LINE_BYTES_MAX:
            self._partial = data
        elif data:
            await super().write(data)

    def _unapproved_ve(self, line: bytes) -> str:
        with suppress(msgspec.MsgspecError, ValueError):
            event = msgspec.json.decode(line, type=_Item).item
            if event.text == not_approved(self._site, event.subject, FORWARDED):
                return event.subject
        return ""

    def _names_holder(self, site: str) -> bool:
        text = msgspec.json.encode(self._request).decode()
        return bool(re.search(rf"{TO_SITE}{re.escape(site)}(?![\w.-])", text, re.IGNORECASE))
