"""Reads a request of the API from HTTP. Everything here raises `Problem`."""

from __future__ import annotations

import asyncio
import math
import re
from typing import Any, TypeVar

import msgspec
from starlette.requests import Request as HttpRequest

from lucos.api.protocol import REQUEST_BYTES_MAX
from lucos.api.requests import Request
from lucos.api.web import OWNER_PATTERN
from lucos.common.bad_values import explained
from lucos.web import limits
from lucos.web.endpoints import Endpoint, is_repeated
from lucos.web.pages import Paging
from lucos.web.problems import Problem

KEY_MAX = 200
WAIT_S, WAIT_MAX_S = 1, 60
ETAG = r'^"?([0-9a-z]{1,18})"?$'  # a shell easily eats the quotes

S = TypeVar("S", bound=msgspec.Struct)


def from_query(http: HttpRequest, endpoint: Endpoint) -> tuple[Request[Any], Paging]:
    known = {*endpoint.kind.__struct_fields__, *(Paging.__struct_fields__ if endpoint.listing else ())}
    check_known(http, known)
    return _converted(http, endpoint.kind), _converted(http, Paging) if endpoint.listing else Paging()


async def from_body(http: HttpRequest, endpoint: Endpoint) -> Request[Any]:
    """The body is JSON whatever its Content-Type: a browser cannot add the token for another site."""
    check_known(http, set())
    body = await _body(http) or b"{}"
    try:
        args = msgspec.json.Decoder(dict[str, Any], float_hook=_number).decode(body)
        if (tag := http.headers.get("If-Match")) is not None:
            args["revision"] = _revision(args, endpoint, tag)
        request: Request[Any] = msgspec.json.decode(msgspec.json.encode(args), type=endpoint.kind)
        return request
    except (ValueError, RecursionError) as error:
        raise Problem.bad(f"{endpoint.offer.op}: {explained(error, endpoint.kind, body)}") from None


async def form_of(http: HttpRequest, kind: type[S]) -> S:
    try:
        return msgspec.json.decode(await _body(http, limits.LOGIN_BYTES_MAX) or b"{}", type=kind)
    except (ValueError, RecursionError) as error:
        raise Problem.bad(f"{http.url.path}: {explained(error, kind, {})}") from None


def key_of(http: HttpRequest) -> str:
    if len(key := http.headers.get("Idempotency-Key", "")) > KEY_MAX:
        raise Problem.bad(f"an Idempotency-Key has at most {KEY_MAX} characters")
    return key


def owner_of(http: HttpRequest) -> str:
    if (owner := http.headers.get("Luc-Owner")) is not None and not re.fullmatch(OWNER_PATTERN, owner):
        raise Problem.bad("Luc-Owner is neither a user nor group:NAME", "/v1/quotas lists the owners")
    return owner or ""


def wait_s_of(http: HttpRequest) -> int:
    """`Prefer: wait=SECONDS` of RFC 7240."""
    found = re.search(r"\bwait=([0-9]{1,9})\b", http.headers.get("Prefer", ""))
    return min(int(found[1]), WAIT_MAX_S) if found else WAIT_S


def check_known(http: HttpRequest, known: set[str]) -> None:
    """Reject unknown query parameters: ignoring one could widen the effect of a request."""
    if stray := sorted(http.query_params.keys() - known):
        hint = f"it takes: {', '.join(sorted(known)) or 'none'}"
        if http.method == "POST":
            hint = "send the arguments as a JSON object in the body"
        raise Problem.bad(f"{http.url.path} takes no parameter {stray[0][:80]!r}", hint)


def _converted(http: HttpRequest, kind: type[S]) -> S:
    values: dict[str, object] = {}
    for field in msgspec.structs.fields(kind):
        if given := http.query_params.getlist(field.name):
            type_info = msgspec.inspect.type_info(field.type)
            repeated = is_repeated(getattr(type_info, "type", type_info))
            if len(given) > 1 and not repeated:
                raise Problem.bad(f"the parameter {field.name} is given {len(given)} times")
            values[field.name] = given if repeated else given[0]
    try:
        found = msgspec.convert(values, kind, strict=False)
    except msgspec.ValidationError as error:
        raise Problem.bad(explained(error, kind, values)) from None
    for name in values:
        if (value := getattr(found, name)) is None:
            raise Problem.bad(f"the parameter {name} cannot be null", "leave it out")
        if isinstance(value, float) and not math.isfinite(value):
            raise Problem.bad(f"the parameter {name} is not a finite number")
    return found


async def _body(http: HttpRequest, bytes_max: int = REQUEST_BYTES_MAX) -> bytes:
    if int(http.headers.get("Content-Length", 0)) > bytes_max:
        raise Problem.too_large(bytes_max)
    body = bytearray()
    try:
        async with asyncio.timeout(limits.BODY_S) as timeout:
            async for piece in http.stream():
                body += piece
                if len(body) > limits.LOGIN_BYTES_MAX:  # a client without a token gets no more time
                    timeout.reschedule(asyncio.get_running_loop().time() + limits.BODY_S)
                if len(body) > bytes_max:
                    raise Problem.too_large(bytes_max)
    except TimeoutError:
        raise Problem.bad(f"the body did not come within {limits.BODY_S:g} s", "send it again", 408) from None
    return bytes(body)


def _number(text: str) -> float:
    """For JSON Schema, 2.0 is an integer."""
    if not math.isfinite(number := float(text)):
        raise ValueError(f"{text[:40]} is too large a number")
    return int(number) if number.is_integer() else number


def _revision(args: dict[str, Any], endpoint: Endpoint, tag: str) -> int | str:
    if not endpoint.takes_revision:
        raise Problem.bad(f"{endpoint.offer.op} cannot check If-Match, so nothing was done")
    if not (found := re.fullmatch(ETAG, tag)):
        raise Problem.bad("If-Match takes one ETag", "send it as it came")
    revision: int | str = found[1]
    if any(f.name == "revision" and f.type is int for f in msgspec.structs.fields(endpoint.kind)):
        revision = int(found[1]) if found[1].isdecimal() else -1
    # A `revision` in the body is that of the plan, and the ETag may be older: both must hold.
    if args.get("revision", "") not in ("", revision):
        raise Problem.bad("If-Match and `revision` differ", "read it again, and make a new plan", 412)
    return revision
