"""Runs this host's HTTPS server as a child process, while it is enabled in the registry."""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from lucos.access import audit
from lucos.access.certificate import WebCertificate
from lucos.access.messages import WEB, AccessChanged, AskAudit, AskWeb, WebTold
from lucos.access.quotas.hours import METER
from lucos.access.records import read_records
from lucos.access.urls import SPARES_MAX, host_url
from lucos.actors import address
from lucos.agent.catalog import TABLE
from lucos.agent.web.gate import Gate
from lucos.api.requests import Audit
from lucos.api.web import Offer, ServerTask, WebHost, WebSettings, has_web_ui
from lucos.common.clock import unix_s
from lucos.common.errors import LucError, OperationFailed, Unreachable
from lucos.common.jsonlines import encode_line
from lucos.control.agent import AgentContext
from lucos.control.calls import Handlers, call, sending_as, serve
from lucos.control.components import AgentComponents
from lucos.control.controller import Controller
from lucos.control.web_settings import SETTINGS
from lucos.resources.messages import SCHEDULER

if TYPE_CHECKING:
    from lucos.agent.web.logins import Logins

POLL_S = 30.0
"""Poll interval for the settings. A host that changes them also notifies all reachable hosts at once."""
RETRY_S = 2.0
START_S = 90.0
STOP_S = 3.0

log = logging.getLogger("lucos.web")


def offers() -> list[Offer]:
    return [
        Offer(kind.__name__.lower(), entry.needs, entry.recorded, entry.reads)
        for kind, entry in TABLE.items()
        if not entry.local
    ]


class UsageMeter(Controller):
    """Samples the running VMs for usage reports, on one of the hosts where `wanted` is true."""

    name = "metering"
    period_s = initial_delay_s = 60.0
    lease = METER.key()

    def __init__(self, agent: AgentContext, wanted: Callable[[], bool]) -> None:
        super().__init__()
        self._agent, self._wanted = agent, wanted

    @property
    def enabled(self) -> bool:
        return self._wanted()

    async def step(self) -> None:
        from lucos.access.owners.meter import sample

        await sample(self._agent, int(unix_s()), int(self.period_s))


class DeviceGranter(Controller):
    """Grants devices from the quotas of owners to their waiting jobs, on the host that leads the queue."""

    name = "device-grants"
    period_s = initial_delay_s = 5.0

    def __init__(self, agent: AgentComponents) -> None:
        super().__init__()
        self._agent = agent

    @property
    def enabled(self) -> bool:
        return self._agent.config.scheduler.strategy == "queue"

    async def step(self) -> None:
        from lucos.access.owners.device_grants import grant_devices
        from lucos.resources.schedulers.queue.vjob import AskQueueClock, QueueChanged

        clock = await call(self._agent, SCHEDULER, AskQueueClock, self.period_s)
        if clock.now_s and await grant_devices(self._agent):  # only the leader's clock runs
            self._agent.runtime.deliver(SCHEDULER, QueueChanged(), self.name)


class WebService(Controller):
    """Supervises the HTTPS server, and handles the messages to the actor port `web`."""

    name = "https"
    period_s = RETRY_S

    def __init__(self, agent: AgentComponents) -> None:
        super().__init__()
        self._agent = agent
        self._certificate = WebCertificate(agent)
        self._pair = "", ""
        self._gate: Gate | None = None
        self._logins: Logins | None = None
        self._server: asyncio.subprocess.Process | None = None
        self._settings: WebSettings | None = None
        self._trouble = ""
        self._is_spare = True
        self._changing = asyncio.Lock()
        handlers: Handlers = {
            AskWeb: self._answer,
            AskAudit: self._answer,
            AccessChanged: self._access_changed,
        }
        self.receive = serve(sending_as(agent, WEB), handlers, self.spawn)

    @property
    def configured(self) -> bool:
        return self._settings is not None

    async def close(self) -> None:
        await super().close()
        await self._stop()

    def keys_changed(self) -> None:
        """The host certificate may have a new CA, which the web certificate must follow."""
        self.spawn(self._renew())

    async def _renew(self) -> None:
        """Needs no registry. The server reloads a changed file itself, and restarts only for other files."""
        async with self._changing:
            if self._settings and not self._settings.certificate and self.serves():
                await self._certificate.renew_if_due()
                if self._certificate.pair() != self._pair:
                    await self._restart(self._settings)

    def _access_changed(self, message: AccessChanged, _sender: str) -> None:
        if self._gate:
            self._gate.known.note_change()
            self.spawn(self._warm_caches(spreads=message.spreads))

    async def _warm_caches(self, *, spreads: bool = False) -> None:
        """Warm the caches for a web UI that fails over to here: the failed host may be the etcd leader."""
        gate, logins, agent = self._gate, self._logins, self._agent
        if gate and logins:
            with suppress(Unreachable):
                self._is_spare = sum(host < agent.node for host in await logins.addresses()) < SPARES_MAX
                if spreads:
                    for host in (await logins.spares()).keys() - {agent.node}:
                        agent.runtime.deliver(address(host, WEB), AccessChanged(), WEB)
                await gate.known.fresh()

    async def _answer(self, message: AskWeb | AskAudit, _sender: str) -> WebTold:
        found: object
        try:
            if isinstance(message, AskWeb):
                await self._follow()
                found = self._state()
            else:
                request = msgspec.json.decode(message.request, type=Audit)
                found = await asyncio.to_thread(audit.read, Path(self._agent.config.agent.state_dir), request)
            return WebTold(message.call_id, msgspec.json.encode(found))
        except (OSError, msgspec.MsgspecError) as error:
            raise OperationFailed(str(error)) from error

    def _state(self) -> WebHost:
        if self._settings is None or not self.serves():
            return WebHost(self._agent.node, trouble=self._trouble)
        url = host_url(self._settings, self._agent.node, self._agent.config.agent.listen)
        if self._settings.certificate:
            return WebHost(self._agent.node, url, has_ui=has_web_ui())
        return WebHost(
            self._agent.node, url, self._certificate.trouble, self._certificate.names(), has_web_ui()
        )

    def serves(self) -> bool:
        return self._server is not None and self._server.returncode is None

    async def step(self) -> None:
        self.period_s = min(2 * self.period_s, POLL_S)  # backs off while a starting host has no registry
        await self._renew()
        await self._follow()
        if self._is_spare:
            self.spawn(self._warm_caches())
        self.period_s = POLL_S

    async def _follow(self) -> None:
        """Apply the stored settings. Without the registry, raises `Unreachable` and changes nothing."""
        async with self._changing:
            settings = (await read_records(self._agent, SETTINGS.prefix)).settings
            if settings == self._settings and (settings is None or self.serves()):
                return
            if settings and not settings.certificate:
                await self._certificate.renew_if_due()
            await self._restart(settings)

    async def _restart(self, settings: WebSettings | None) -> None:
        await self._stop()
        self._settings, before = settings, self._trouble
        self._trouble = await self._start(settings) if settings else ""
        if self._trouble:
            await self._stop()
            if self._trouble != before:
                log.warning("no HTTPS: %s", self._trouble)

    async def _start(self, settings: WebSettings) -> str:
        """Returns why the server does not serve; "" if it does."""
        from lucos.agent.web.logins import Logins

        me, security = self._agent.config.agent, self._agent.config.security
        self._pair = (
            (settings.certificate, settings.key) if settings.certificate else self._certificate.pair()
        )
        task = ServerTask(
            f"{me.socket}.web",
            "" if settings.all_addresses else me.listen,
            settings.port,
            *self._pair,
            security.ca,
            offers(),
        )
        try:
            gate = Gate(self._agent, Path(task.socket))
            await gate.start()
            self._gate = gate
            logins = Logins(self._agent, task.socket, settings, gate.known)
            await logins.start()
            self._logins = logins
            self.spawn(self._warm_caches())
            # The server exits at EOF on its stdin, so it also exits when the agent is killed.
            server = self._server = await asyncio.create_subprocess_exec(
                *(sys.executable, "-P", "-m", "lucos.web"),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
            )
            assert server.stdin is not None
            assert server.stdout is not None
            server.stdin.write(encode_line(task))
            line = await asyncio.wait_for(server.stdout.readline(), START_S)
        except TimeoutError:
            return f"its server did not start within {START_S:g} s"
        except (LucError, OSError) as error:
            return f"its server cannot start: {error}"
        if not line:
            return f"its server ended with {await server.wait()}; journalctl -u luc-agent says why"
        if not (trouble := msgspec.json.decode(line, type=str)):
            self.spawn(self._await_end(server))
        return trouble

    async def _await_end(self, server: asyncio.subprocess.Process) -> None:
        code = await server.wait()
        if server is self._server:
            log.warning("the HTTPS server ended with %s, and starts again", code)
            await asyncio.sleep(RETRY_S)
            self.wake()

    async def _stop(self) -> None:
        server, gate, self._server, self._gate = self._server, self._gate, None, None
        if server:
            assert server.stdin is not None
            server.stdin.close()
            try:
                await asyncio.wait_for(server.communicate(), STOP_S)
            except TimeoutError:
                with suppress(ProcessLookupError):
                    server.kill()
                await server.communicate()
        if logins := self._logins:
            self._logins = None
            await logins.stop()
        if gate:
            await gate.stop()
