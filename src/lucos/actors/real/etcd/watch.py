"""A watch on ranges of keys, through the JSON gateway of an etcd cluster.

Source: https://etcd.io/docs/v3.4/dev-guide/api_grpc_gateway/
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Sequence
from contextlib import suppress
from urllib.parse import urlsplit

import msgspec

from lucos.common.retries import Attempts

CONNECT_S, RETRY_S = 5.0, 1.0
# Reconnect after this much silence, as a member that hangs looks like one without changes.
SILENCE_S = 300.0
# HTTP/1.0 gets the stream without chunks. With `hasleader`, a member that is cut off ends the stream.
_REQUEST = b"POST /v3/watch HTTP/1.0\r\nGrpc-Metadata-Hasleader: true\r\nContent-Length: %d\r\n\r\n%b"


async def watch(
    endpoints: Sequence[str],
    tls: ssl.SSLContext | None,
    ranges: Sequence[object],
    changed: Callable[[], None],
) -> None:
    """Call `changed` whenever keys in `ranges` may have changed, until cancelled."""
    body = b"".join(msgspec.json.encode({"create_request": keys}) for keys in ranges)
    async for number in Attempts(RETRY_S):
        url = urlsplit(endpoints[number % len(endpoints)])
        with suppress(OSError, ValueError, EOFError, asyncio.LimitOverrunError):
            async with asyncio.timeout(CONNECT_S) as deadline:
                secure = (tls or True) if url.scheme == "https" else None
                reader, writer = await asyncio.open_connection(url.hostname, url.port, ssl=secure)
                try:
                    writer.write(_REQUEST % (len(body), body))
                    for _ in ranges:
                        await reader.readuntil(b'"created"')
                    await reader.readline()
                    while not reader.at_eof():
                        changed()
                        deadline.reschedule(asyncio.get_running_loop().time() + SILENCE_S)
                        await reader.read(2**20)
                finally:
                    writer.transport.abort()
        changed()
