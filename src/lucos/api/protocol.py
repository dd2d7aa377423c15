"""The local API's contract: what crosses the agent's unix socket, and nothing else does.

One connection, one request: a line of JSON `{"v": 1, "op": NAME, "args": {...}}`. The answer is any number of
lines `{"item": ...}` and one last line `{"ok": true, "result": ...}` or
`{"ok": false, "error": {"kind", "message", "hint"}}`. After the `ok` of `console` the socket carries the raw
serial line both ways, after that of `connect` a TCP connection to a VM, after that of `screen` VNC,
and after those of `importimage` and `exportimage` disks.
With `"heartbeat": true` beside `"op"`, other requests also get a line `{}` every 3 s until their answer.
Any agent answers for the whole cluster. `lucos.api.requests` has the operations; many send events as items
while they work, and `ps` and `nodes` send warnings.
The op `SITE/NAME` goes to that autonomous site, and `NAME@OWNER` acts for that owner.
With `"tell_id": true`, a line `{"site": SITE}` says that a name has led the request to another site.
"""

from __future__ import annotations

from typing import Annotated, Any

import msgspec

from lucos.api.errors import UnknownArgument, UnknownOperation
from lucos.api.requests import REQUESTS, Request
from lucos.common.bad_values import explained, is_unknown_field
from lucos.common.errors import InputError
from lucos.model.ready import ready

API_VERSION = 1
REQUEST_BYTES_MAX = 4 * 1024 * 1024
"""The limit for one request. A host's report of all its VMs is one message with the same limit."""
HEARTBEAT_S = 3.0
OUTAGE_S = 600
"""How long the connection of a running request may be silent, at each hop between client and agent."""


@ready
class Envelope(msgspec.Struct, frozen=True):
    """`key`: an idempotency key; a repeated key starts nothing. `tell_id`: send the operation's id.

    `detach`: an operation with an id continues if its client disconnects.
    `heartbeat`: send the line `{}` each `HEARTBEAT_S` until the answer. Earlier releases ignore these fields.
    """

    op: str
    args: msgspec.Raw = msgspec.Raw(b"{}")
    v: int = API_VERSION
    key: Annotated[str, msgspec.Meta(max_length=200)] = ""
    tell_id: bool = False
    detach: bool = False
    heartbeat: bool = False

    @property
    def site(self) -> str:
        return self.op.rpartition("/")[0]

    @property
    def owner(self) -> str:
        return self.op.rpartition("/")[2].partition("@")[2]


def op_at(site: str, op: str, owner: str = "") -> str:
    op = f"{op}@{owner}" if owner else op
    return f"{site}/{op}" if site else op


def read_request(line: bytes) -> Request[Any]:
    return open_envelope(line)[1]


def open_envelope(line: bytes) -> tuple[Envelope, Request[Any]]:
    """Decode a client's request; raises `InputError`."""
    try:
        envelope = msgspec.json.decode(line, type=Envelope)
    except ValueError as error:
        raise InputError(f"not a request: {error}") from None
    if envelope.v != API_VERSION:
        raise InputError(f"API version {envelope.v}; this agent speaks {API_VERSION}")
    op = envelope.op.removeprefix(op_at(envelope.site, "")).partition("@")[0]
    if op not in REQUESTS:
        raise UnknownOperation(envelope.op)
    try:
        request: Request[Any] = msgspec.json.decode(envelope.args, type=REQUESTS[op])
    except msgspec.MsgspecError as error:
        kind = UnknownArgument if is_unknown_field(error) else InputError
        raise kind(f"{op}: {explained(error, REQUESTS[op], bytes(envelope.args))}") from None
    return envelope, request
