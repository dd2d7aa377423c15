"""Lets the local etcd member reach peers whose recorded addresses are gone.

A member's address can only be changed with a quorum, and renumbered voters cannot find each other. etcd
honours HTTPS_PROXY, so this proxy stands in for the former addresses. Raft runs as usual: no write is lost.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, closing, suppress
from tempfile import NamedTemporaryFile
from urllib.parse import urlsplit

from lucos.cluster import pki
from lucos.cluster.etcd import member
from lucos.common.streams import SocketStream, pump
from lucos.control.config import REGISTRY_PEER_PORT, AgentConfig

CONNECT_S = 5.0


async def _connect(
    config: AgentConfig, node: str, address: str
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    async with asyncio.timeout(CONNECT_S):
        return await asyncio.open_connection(
            address, REGISTRY_PEER_PORT, ssl=member.tls(config), server_hostname=node
        )


async def listening(config: AgentConfig, voters: Mapping[str, str]) -> dict[str, str]:
    """The voters whose etcd member proves its name at the given address. This needs no quorum."""
    found = {}

    async def probe(node: str) -> None:
        with suppress(OSError):
            _, writer = await _connect(config, node, voters[node])
            writer.transport.abort()
            found[node] = voters[node]

    await asyncio.gather(*map(probe, voters))
    return found


@asynccontextmanager
async def peer_proxy(
    config: AgentConfig, owners: Mapping[str, str], voters: Mapping[str, str]
) -> AsyncIterator[str]:
    """Yields the proxy's URL. `owners` maps recorded addresses to hosts, and `voters` hosts to addresses."""
    context = _server_context(config, owners)

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError, EOFError, LookupError, ValueError, asyncio.CancelledError):
            request = await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), CONNECT_S)
            node = owners[urlsplit("//" + request.decode().split()[1]).hostname or ""]
            writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
            await writer.start_tls(context, ssl_handshake_timeout=CONNECT_S)
            peer = SocketStream(*await _connect(config, node, voters[node]))
            await pump(SocketStream(reader, writer), peer)

    with closing(await asyncio.start_server(serve, "127.0.0.1", 0)) as server:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"


def _server_context(config: AgentConfig, owners: Mapping[str, str]) -> ssl.SSLContext:
    """Shows a throwaway certificate for the recorded addresses, and admits only hosts of the cluster."""
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=config.security.ca)
    context.verify_mode = ssl.CERT_REQUIRED
    key, key_text = pki.create_key()
    authority = pki.read_authority(member.authority_key(config).parent)
    with NamedTemporaryFile(dir=config.agent.state_dir, buffering=0) as file:
        file.write(pki.proxy_certificate(authority, key.public_key(), owners) + key_text)
        context.load_cert_chain(file.name)
    return context
