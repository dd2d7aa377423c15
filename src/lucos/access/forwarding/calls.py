"""Lets a handler send a request to another site, with the signature of its caller."""

from __future__ import annotations

from typing import TypeVar

import msgspec

from lucos.access.forwarding.origin import signed_stream
from lucos.api.protocol import Envelope, op_at
from lucos.api.requests import Request
from lucos.common.errors import Refused
from lucos.common.jsonlines import Failure
from lucos.control.context import Context
from lucos.control.federation.link import (
    MESSAGE_BYTES_MAX,
    decode,
    error_of,
    site_timeout,
    tolerate_outage,
    unreachable,
)
from lucos.model import Event

SILENCE_S = 360.0
"""Heartbeats renew this default. Any other `silence_s` limits the wait for an event or the answer."""

T = TypeVar("T")


class _Line(msgspec.Struct):
    ok: bool = False
    item: Event | None = None
    result: msgspec.Raw = msgspec.Raw(b"null")
    error: Failure | None = None


async def call_site(context: Context, site: str, request: Request[T], silence_s: float = SILENCE_S) -> T:
    """Passes the site's events on. After `Unreachable`, the request may still have taken effect."""
    op = op_at("", request.op, context.caller.acts_for)
    args, pending = msgspec.Raw(msgspec.json.encode(request.args)), b""
    async with signed_stream(context, site, Envelope(op, args, heartbeat=silence_s == SILENCE_S)) as stream:
        tolerate_outage(stream, silence_s)
        while len(pending) <= MESSAGE_BYTES_MAX:
            async with site_timeout(site, silence_s):
                data = await stream.read()
            if not data:
                raise unreachable(site, "the connection was lost")
            *texts, pending = (pending + data).split(b"\n")
            for line in (decode(text, _Line) for text in texts):
                if line.error:
                    raise error_of(line.error)
                if line.ok:
                    return decode(bytes(line.result), request.result_type())
                if line.item:
                    await context.emit(msgspec.structs.replace(line.item, node=f"{site}/{line.item.node}"))
    raise Refused(f"the answer of {site} has more than {MESSAGE_BYTES_MAX} bytes")
