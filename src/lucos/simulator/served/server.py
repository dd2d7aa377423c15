"""Runs a scenario at the pace of the wall clock, and serves it on loopback."""

from __future__ import annotations

import asyncio
import dataclasses
import gc
import os
import signal
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from lucos.actors.ports import Record
from lucos.agent.catalog import TABLE
from lucos.agent.web.service import UsageMeter
from lucos.api import requests
from lucos.api.answers import ImageList, ImageRow
from lucos.api.overview import login_link
from lucos.api.web import Role, WebSettings, require_web_ui
from lucos.common.errors import InputError, Refused
from lucos.control.context import Context
from lucos.control.web_settings import SETTINGS
from lucos.environments.records.ves import VES
from lucos.model import VeState, VirtualEnvironment, to_json
from lucos.simulator.cluster import spec_of
from lucos.simulator.run import COLLECT_AFTER, ClusterRun
from lucos.simulator.scenario import FaultsTable, Scenario
from lucos.simulator.served.agent import LOOPBACK, ServedAgent

TICK_S = 0.01
RECORDED_MAX = 1000
AFTER_S = 86400.0
"""How long serving continues after the scenario's end, in simulated seconds."""

_TOPICS = (
    "lucos.monitoring.operations.energy",
    "lucos.agent.operations.access.access",
    "lucos.agent.operations.access.events",
    "lucos.agent.operations.access.other_sites",
    "lucos.agent.operations.access.quotas",
    "lucos.agent.operations.access.usage",
    "lucos.agent.operations.checkpoints",
    "lucos.agent.operations.datadisks",
    "lucos.agent.operations.info",
    "lucos.agent.operations.records",
    "lucos.agent.operations.rules",
    "lucos.agent.operations.ves",
    "lucos.agent.operations.vms",
    "lucos.agent.operations.volumes",
    "lucos.monitoring.operations.metrics",
    "lucos.monitoring.operations.overview",
)
_ALSO = (
    "audit drain exposure history load nodes ping queue showoidc schedules targets undrain webhosts webstatus"
)
_BUT = "adopt release store"


# Keeps requests inside the simulation. Other handlers would use this machine's files, ports and programs.
async def _refuse(_context: Context, _request: requests.Request[Any]) -> None:
    why = "this cluster is simulated, and this operation needs real hosts"
    raise Refused(why, hint="luc lab up starts some on this machine, and luc lab web shows them")


async def _images(_context: Context, _request: requests.Images) -> ImageList:
    """Simulated guests boot from any name. The form for a new VM needs one to offer."""
    return ImageList([ImageRow("mini", 1, 0, time.time(), {}, {}, None)])


@contextmanager
def only_simulated() -> Iterator[None]:
    """Within this context, the process refuses all operations that need real hosts."""
    before = dict(TABLE)
    for kind, entry in before.items():
        name = kind.__name__.lower()
        if name in _BUT.split() or not (
            entry.handler.__module__.startswith(_TOPICS) or name in _ALSO.split()
        ):
            TABLE[kind] = dataclasses.replace(entry, handler=_images if kind is requests.Images else _refuse)
    try:
        yield
    finally:
        TABLE.update(before)


def serve(scenario: Scenario, seed: int, speed: float, port: int, tell: Callable[[str], None]) -> None:
    """Serve a scenario's web UI until a signal arrives. `tell` gets the login link. `port` 0 picks one."""
    if scenario.kind != "luc":
        why = f"the web UI cannot show {scenario.name}, which is of the kind {scenario.kind}"
        raise InputError(why, hint="leave out --web, or try luc sim run demo --web")
    if scenario.has_autonomous_sites:
        raise InputError("the web UI cannot show simulated autonomous sites", hint="leave out --web")
    require_web_ui()
    with listen_on_loopback(port) as tried:
        port = tried.getsockname()[1]
    gc.set_threshold(0)
    run = ClusterRun(scenario, seed, steered=True)
    run.to(0.0)
    gc.freeze()
    gc.set_threshold(COLLECT_AFTER)
    with closing(run.luc.policies), TemporaryDirectory(prefix="luc-sim-") as folder, only_simulated():
        asyncio.run(_serve(run, Path(folder), speed, port, tell))


def listen_on_loopback(port: int) -> socket.socket:
    try:
        return socket.create_server((LOOPBACK, port))
    except OSError as error:
        raise Refused(
            f"cannot use the port {port}: {os.strerror(error.errno or 0)}", hint="leave out --port"
        ) from None


async def _serve(run: ClusterRun, folder: Path, speed: float, port: int, tell: Callable[[str], None]) -> None:
    agent = ServedAgent(run.luc, folder)

    async def open_up() -> None:
        _put_on_record(run)
        token = await agent.call(requests.CreateToken("simulation", Role.GOVERN))
        await SETTINGS.update(agent, "", lambda _: WebSettings(port))
        host = (await agent.call(requests.WebStatus())).hosts[0]
        if not host.url:
            raise Refused(f"the web UI cannot be served: {host.trouble}")
        agent.controllers.start(agent.web, UsageMeter(agent, agent.web.serves))
        tell(login_link(host.url, token.secret))
        await agent.record_loads()

    ended = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        asyncio.get_running_loop().add_signal_handler(number, ended.set)
    tasks = [asyncio.create_task(work) for work in (_pace(run, agent, speed), open_up(), ended.wait())]
    async with AsyncExitStack() as stack:
        stack.push_async_callback(agent.overview.close)
        stack.push_async_callback(agent.web.close)
        stack.callback(agent.controllers.close)
        for task in (await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED))[0]:
            task.result()


def _put_on_record(run: ClusterRun) -> None:
    """Make a VE of the scenario's VMs, for users to stop and start, unless the scenario does that."""
    scenario = run.scenario
    comes_and_goes = (
        scenario.arrivals.interval_s or scenario.arrivals.lifetime_s or scenario.load.kind == "trace"
    )
    if comes_and_goes or scenario.faults != FaultsTable() or len(run.luc.platform.vms) > RECORDED_MAX:
        return
    if specs := tuple(map(spec_of, run.luc.platform.vms)):
        rules = tuple(dict.fromkeys(rule for spec in specs for rule in spec.constraints))
        ve = VirtualEnvironment(specs[0].ve, specs, rules, VeState.RUNNING)
        run.luc.registry.records[VES.key(ve.name)] = Record(VES.key(ve.name), to_json(ve), 1)


async def _pace(run: ClusterRun, agent: ServedAgent, speed: float) -> None:
    """Advance at `speed` times real time. A simulation that is too large lags, but still serves requests."""
    simulation, began_s = run.luc.simulation, time.monotonic()

    def tick_is_over() -> bool:
        return time.monotonic() > began_s + TICK_S

    while simulation.now_s < run.begin_s + run.scenario.duration_s + AFTER_S:
        last_s, began_s = began_s, time.monotonic()
        behind = simulation.run(simulation.now_s + min(began_s - last_s, 0.1) * speed, stop=tick_is_over)
        # CP-SAT leaves the default handler behind, with which ctrl-C would clean nothing up.
        signal.signal(signal.SIGINT, signal.getsignal(signal.SIGINT))
        run.luc.policies.check()
        agent.stay_alive()
        await asyncio.sleep(TICK_S / 5 if behind else TICK_S)
