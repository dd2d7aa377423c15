"""`luc host reboot`. The agent runs the steps of an upgrade's reboot, so the client may disconnect."""

from __future__ import annotations

import asyncio
import dataclasses
import time
from collections.abc import Coroutine, Sequence
from concurrent.futures import CancelledError, wait
from threading import Event as Flag
from typing import Any, TypeVar

from lucos.api import requests
from lucos.api.releases import HostRelease
from lucos.cluster.upgrade.maintenance import REBOOT_S, Maintenance, check_no_devices
from lucos.common.errors import Refused, Unreachable
from lucos.common.plain import listed
from lucos.control.context import Context
from lucos.control.journal import Cancellation
from lucos.control.maintenance import (
    AsyncRenewal,
    Work,
    check_may_start,
    maintenance,
    reboot_holder,
)
from lucos.control.orders import until_abort
from lucos.control.power_states import check_awake, sleeping_hosts
from lucos.control.queries.trackers import survey_of
from lucos.control.table import TABLE
from lucos.environments.name_lookup import unknown
from lucos.hosts.drain import undo_drain

T = TypeVar("T")

CANCEL_POLL_S = 0.2


def check_reboot(request: requests.RestartHost, hosts: Sequence[HostRelease]) -> None:
    node = request.node
    if (host := next((each for each in hosts if each.node == node), None)) is None:
        raise unknown("host", node, [each.node for each in hosts])
    if not host.version:
        raise Unreachable(f"{node} does not answer", hint="luc host ls shows its state")
    if host.obstacle:
        raise Refused(f"{node} cannot be rebooted from here: {host.obstacle}", hint=f"type reboot on {node}")
    for each in hosts:
        if each.doing and not (each is host and each.failure):
            raise Refused(
                f"{each.node} has not finished its {each.doing}",
                hint=f"wait for that; luc doctor on {each.node} says more",
            )
    silent = [each.node for each in hosts if not each.version]
    why = f"there is no answer from {listed(silent, 3)}" if silent else host.needed
    if why and not request.downtime:
        raise Refused(
            f"{node} cannot reboot without downtime: {why}",
            hint=f"luc host reboot {node} --downtime accepts that VMs wait until {node} is back",
        )


async def _check_no_adopted(context: Context, node: str) -> None:
    snapshot = (await survey_of(context.agent)).snapshots.get(node)
    for vm in (instance.spec for instance in (snapshot.instances if snapshot else ())):
        if vm.adopted and vm.adopted.stays:
            raise Refused(
                f"{node} cannot reboot without downtime: {vm.id} was adopted, and cannot migrate",
                hint=f"luc host reboot {node} --downtime accepts that {vm.id} is down until {node} is back",
            )


async def _ask(context: Context, request: requests.Request[T]) -> T:
    result: T = await TABLE[type(request)].handler(
        dataclasses.replace(context, cancellation=Cancellation()), request
    )
    return result


class _Reboot(Maintenance):
    """Runs in a thread, and sends its requests to the handlers on the agent's event loop."""

    name = "the command"

    def __init__(self, context: Context, request: requests.RestartHost) -> None:
        self._context, self._request = context, request
        self._loop = asyncio.get_running_loop()
        self.cancelled, self.ordered = Flag(), False
        self.client, self.say, self.ignore, self.timeout_s = self, self._say, request.ignore, None
        self.now_s, self.sleep = time.monotonic, lambda pause_s: self._await(asyncio.sleep(pause_s))

    def run(self, renew_lock: AsyncRenewal) -> str:
        self.renew_lock = lambda: self._await(renew_lock())
        node, self.restart_vms = self._request.node, self._request.restart_vms
        if self._request.downtime:
            self._reboot_undrained(node)
        else:
            self._reboot(node)
        if node == self._context.agent.node:
            return f"{node} reboots now; luc host ls shows when it is back"
        self._wait(lambda: self._busy(self._release(node)), REBOOT_S, f"{node} is not back")
        return f"{node} has rebooted, and is healthy"

    def call(self, request: requests.Request[T]) -> T:
        self.ordered |= isinstance(request, requests.RebootHost) and request.now
        return self._await(_ask(self._context, request))

    def _say(self, text: str) -> None:
        node = self._request.node
        self._await(self._context.progress(node, text.strip().removeprefix(f"{node}: ")))

    def _await(self, work: Coroutine[Any, Any, T]) -> T:
        if self.cancelled.is_set():
            work.close()
            raise CancelledError
        future = asyncio.run_coroutine_threadsafe(work, self._loop)
        while not (wait([future], CANCEL_POLL_S).done or future.cancelled()):
            if self.cancelled.is_set():
                future.cancel()
        return future.result()


async def drain_and_reboot(context: Context, request: requests.RestartHost) -> str:
    agent, node = context.agent, request.node
    await check_may_start(agent, Work.REBOOT)  # other maintenance explains hosts that do not answer
    await check_awake(agent, node)
    asleep = await sleeping_hosts(agent)
    check_reboot(request, [it for it in await _ask(context, requests.Releases()) if it.node not in asleep])
    if not request.downtime:
        await _check_no_adopted(context, node)
    if not (request.downtime or request.restart_vms):
        check_no_devices(await _ask(context, requests.Ps()), {node})
    if request.dry_run:
        if request.downtime:
            return f"VMs that cannot leave {node} are suspended, and others may pause until it is back"
        restarts = "; those with devices restart there" if request.restart_vms else ""
        return f"the VMs of {node} migrate to other hosts first{restarts}"
    context.begin_step()
    async with maintenance(agent, Work.REBOOT, reboot_holder(agent.node, node, context.id)) as renew_lock:
        return await _carry_out(context, request, renew_lock)


async def _carry_out(context: Context, request: requests.RestartHost, renew_lock: AsyncRenewal) -> str:
    node, reboot = request.node, _Reboot(context, request)
    before = (await survey_of(context.agent)).snapshots.get(node)
    work = asyncio.create_task(asyncio.to_thread(reboot.run, renew_lock))
    try:
        if not await until_abort(context, work):
            return await work
    finally:
        reboot.cancelled.set()
        await asyncio.gather(work, return_exceptions=True)
    context.cancellation.outcome = f"{node} reboots anyway" if reboot.ordered else f"{node} does not reboot"
    if before and not (reboot.ordered or request.downtime):
        context.cancellation.outcome += f"; {await undo_drain(context, before)}"
    raise asyncio.CancelledError
