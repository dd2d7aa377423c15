"""Signs a client's request, and relays the client's connection to another site."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from hashlib import sha256

import msgspec

from lucos.access.forwarding import protocol
from lucos.access.forwarding.sign_ons import sign_on_of
from lucos.access.site_login import signer_of
from lucos.api.protocol import OUTAGE_S, Envelope, op_at
from lucos.api.requests import REQUESTS, Request, ShowOperation, WaitOperation
from lucos.common.clock import now_s
from lucos.common.errors import Forbidden, InputError, LucError, UnknownObject
from lucos.common.jsonlines import encode_line
from lucos.common.streams import ByteStream, SocketStream, closed_after, relay
from lucos.control.context import Context
from lucos.control.federation.link import site_timeout, tolerate_outage
from lucos.control.federation.service import Sites
from lucos.control.table import TABLE


class ClientStream(SocketStream):
    last_byte = b""

    async def write(self, data: bytes) -> None:
        self.last_byte = data[-1:]
        await super().write(data)


async def is_other_site(sites: Sites, site: str) -> bool:
    """Raises unless `site` names a cell. A request acts on a whole cell, so a part of a cell is refused."""
    if site not in sites.cells:
        await sites.refresh()
    if not sites.federated:
        raise UnknownObject(f"there is no autonomous site {site!r}", hint="leave out the site")
    if (cell := sites.cell_of(site).name).lower() != site.lower():
        raise InputError(f"the site {site} is managed together with {cell}", hint=f"name the site {cell}")
    return cell != sites.name


async def forward(
    context: Context, envelope: Envelope, request: Request[object], client: ClientStream
) -> None:
    """Write the other site's answer to `client`. That site checks the role, and audits the request."""
    agent, caller, entry = context.agent, context.caller, TABLE[type(request)]
    site = agent.sites.cell_of(envelope.site).name
    if entry.local and (caller.token or not entry.forwarded):
        raise Forbidden(
            f"{request.op} works only on a host itself", hint=f"type the command on a host of {site}"
        )
    op = op_at("", request.op, envelope.owner)
    async with signed_stream(context, site, msgspec.structs.replace(envelope, op=op)) as target:
        if envelope.heartbeat or request.carries_bytes:
            tolerate_outage(target, OUTAGE_S)
        try:
            await relay(client, target)
        except LucError as error:
            if client.last_byte and (request.carries_bytes or client.last_byte != b"\n"):
                raise ConnectionResetError from None  # an error line would corrupt the client's data
            if not entry.reads:
                error.hint = f"the request may have taken effect: see luc --site {site} operation ls"
            raise


@asynccontextmanager
async def signed_stream(context: Context, site: str, envelope: Envelope) -> AsyncIterator[ByteStream]:
    """Send a request with the caller's signature. The stream has the answer."""
    agent, caller = context.agent, context.caller
    signer = signer_of(context)
    sign_on = await sign_on_of(context.whole_agent, signer) if caller.is_signed_on else None
    line = encode_line(envelope)
    claims = (
        (caller.address or f"{caller.name}@{agent.node}")[: protocol.CLIENT_CHARS_MAX],
        sha256(line).digest(),
    )
    async with closed_after(await agent.sites.open(site, protocol.SERVICE, resumable=True)) as target:
        async with site_timeout(site, protocol.HANDSHAKE_S):
            nonce = await target.read()
        proof = signer.sign(protocol.PURPOSE, protocol.signed_bytes(agent.sites.name, site, nonce, *claims))
        await target.write(msgspec.json.encode(protocol.Hello(*claims, proof, sign_on)))
        await target.write(line)
        try:
            yield target
        finally:
            if _may_change(envelope):
                agent.sites.changed_s[site] = now_s()


def _may_change(envelope: Envelope) -> bool:
    """A detached operation continues while its client follows it."""
    kind = REQUESTS[envelope.op.partition("@")[0]]
    return kind in (ShowOperation, WaitOperation) or not TABLE[kind].reads
