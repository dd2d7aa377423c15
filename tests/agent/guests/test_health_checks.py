"""Health checks of ports and commands. A server on loopback stands in for the guest."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from lucos.actors.ports import Ran
from lucos.agent.guests import health_checks
from lucos.common.streams import SocketStream
from lucos.model.ve.update import HealthCheck

VM = SimpleNamespace(id="till.pos", interface=SimpleNamespace(addresses=["127.0.0.1/8"]))


@pytest.mark.parametrize(
    ("check", "failure"),
    [
        ("tcp:{}", ""),
        ("http:{}/up", ""),
        ("http:{}/down", "till.pos: GET /down returned 'HTTP/1.1 503 \\x1b[2J'"),
        ("http:{}/hangs", "till.pos: no result within 0.1 s"),
    ],
)
def test_a_port_must_answer_in_time_and_with_success(monkeypatch, check, failure):
    async def guest(reader, writer):
        if b"/hangs" not in (request := await reader.readline()):
            writer.write(b"HTTP/1.1 200 OK\r\n" if b"/up" in request else b"HTTP/1.1 503 \x1b[2J\r\n")
        await asyncio.gather(reader.read(), return_exceptions=True)
        writer.close()
        ended.set()

    async def connect(_agent, _node, called):
        return SocketStream(*await asyncio.open_connection("127.0.0.1", called.port))

    async def story():
        async with await asyncio.start_server(guest, "127.0.0.1", 0) as server:
            parsed = HealthCheck.parse(check.format(server.sockets[0].getsockname()[1]))
            assert await health_checks.probe_guest(None, VM, "h1", parsed) == failure
            await ended.wait()
        assert await health_checks.probe_guest(None, VM, "h1", parsed)

    ended = asyncio.Event()
    monkeypatch.setattr(health_checks, "call_from", connect)
    monkeypatch.setattr(health_checks, "CHECK_S", 0.1 if "hangs" in check else 60.0)
    asyncio.run(story())


def test_a_failed_command_shows_its_last_line(monkeypatch):
    monkeypatch.setattr(health_checks, "run_in_guest", AsyncMock(return_value=Ran(1, 3, b"till\ninactive\n")))
    failure = asyncio.run(health_checks.probe_guest(None, VM, "h1", HealthCheck.parse("exec:status")))
    assert failure == "till.pos: its command exited with 3: 'inactive'"
