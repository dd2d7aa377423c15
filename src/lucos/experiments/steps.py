"""The steps of one run. They use the agent's API and the loop's clock, so they fit every testbed."""

from __future__ import annotations

import asyncio
import fnmatch
import os
import signal
import sys
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from math import isfinite
from statistics import fmean

import msgspec

from lucos import __version__
from lucos.api import requests
from lucos.api.answers import GuestRan, Outcome, VmRow
from lucos.common.errors import LucError, OperationFailed, Unreachable
from lucos.experiments.file import Run, Step
from lucos.experiments.results import Batch, Guest, Result
from lucos.experiments.testbeds import Testbed
from lucos.model.names import matches

Figures = dict[str, float]
OUTPUT_MAX = 4096
_POLL_S = 0.5
_CALLS_MAX = 16


class Steps:
    """Has a method for each kind of step, which returns its figures."""

    def __init__(self, run: Run, testbed: Testbed, say: Callable[[str], None]) -> None:
        self._run, self._testbed, self._call, self._say = run, testbed, testbed.call, say
        self._result = Result(run.keys, run.seed, run.settings, luc=__version__)
        self._ve = run.fleet.ve.name if run.fleet else ""
        self._workloads = {vm.id: vm.workload for vm in run.vms}
        self._slept_on: dict[str, str] = {}
        self._submitted: set[int] = set()
        self._under_way = 0

    async def perform(self) -> Result:
        """Raises `OperationFailed` at the first step that fails."""
        accel = await self._testbed.accel()
        try:
            async with asyncio.TaskGroup() as group:
                for step in self._run.tables.step:
                    task = group.create_task(self._step(step))
                    if not step.background:
                        await task
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None
        return msgspec.structs.replace(self._result, accel=accel)

    async def _step(self, step: Step) -> None:
        title, clock = step.name or step.do, asyncio.get_running_loop().time
        began_s, before_mib = clock(), self._testbed.sent_mib()
        self._under_way += 1
        try:
            async with asyncio.timeout(step.timeout_s + step.for_s):
                if step.command and self._testbed.simulated:
                    await asyncio.sleep(step.simulated_s or 0.0)
                    return  # the file's own number is no measurement
                measured = await getattr(self, f"_{step.do}")(step) or {}
        except TimeoutError:
            raise OperationFailed(f"step {title}: not done within timeout_s = {step.timeout_s:g}") from None
        except LucError as error:
            raise OperationFailed(f"step {title}: {error.in_full}") from None
        finally:
            self._under_way -= 1
        figures = {"duration_s": clock() - began_s, **measured}
        if before_mib is not None:
            figures["traffic_mib"] = (self._testbed.sent_mib() or 0.0) - before_mib
        if not self._testbed.simulated:
            self._say(f"  {title}: {figures['duration_s']:.1f} s")
        if step.name:
            self._result.figures.update({f"{step.name}.{name}": value for name, value in figures.items()})

    def _chosen(self, step: Step) -> list[str]:
        return [vm.id for vm in self._run.vms if matches(vm.id, step.vms)][: step.count]

    async def _running(self) -> dict[str, VmRow]:
        return {row.id: row for row in await self._call(requests.Ps(self._ve)) if row.state == "running"}

    def _is_sample(self, step: Step) -> bool:
        """Whether the step can calibrate the simulator, whose model ignores background steps."""
        return self._testbed.described and self._under_way == 1 and not step.background

    async def _deploy(self, step: Step) -> Figures:
        fleet = self._run.fleet
        assert fleet is not None
        done = _succeeded(await self._call(requests.Deploy(fleet)))
        most = max(Counter(outcome.node for outcome in done.values()).values())
        if self._is_sample(step) and fleet.rollout.start == "boot" and fleet.rollout.at_once >= most:
            guests = (
                Guest(done[v.id].node, v.memory_mib, "idle", "", done[v.id].duration_s) for v in fleet.ve.vms
            )
            self._result.batches.append(Batch("boot", self._run.hosts, tuple(guests)))
        return {"mean_s": fmean(outcome.duration_s for outcome in done.values())}

    async def _submit(self, _: Step) -> None:
        self._submitted = {row.number for row in await self._call(requests.Submit(list(self._run.vjobs)))}

    async def _in_guests(self, step: Step) -> list[GuestRan]:
        # With the VE's name: a pattern alone would also match the VMs of other VEs.
        target = f"{self._ve}.{step.vms.removeprefix(f'{self._ve}.')}"
        ran = {one.vm: one for one in await self._call(requests.Exec(target, step.command, step.timeout_s))}
        return [ran.get(vm, GuestRan(vm, error="it does not run")) for vm in self._chosen(step)]

    async def _exec(self, step: Step) -> Figures:
        ran = await self._in_guests(step)
        _succeeded(
            Outcome(one.vm, one.code == 0, error=one.error or f"exit code {one.code}: {_last_line(one.err)}")
            for one in ran
        )
        if step.name:
            self._result.output[step.name] = {one.vm: one.out[-OUTPUT_MAX:] for one in ran}
        printed = [_printed(one.out) for one in ran]
        return {
            name: fmean(p[name] for p in printed) for name in printed[0] if all(name in p for p in printed)
        }

    async def _load(self, step: Step) -> None:
        vms = self._chosen(step)
        for at in range(0, len(vms), _CALLS_MAX):
            calls = (self._call(requests.Load(vm, step.workload)) for vm in vms[at : at + _CALLS_MAX])
            _succeeded(await asyncio.gather(*calls))
        self._workloads.update(dict.fromkeys(vms, step.workload))

    async def _migrate(self, step: Step) -> Figures:
        nodes = await self._call(requests.Nodes())
        hosts = sorted(row.name for row in nodes if row.status == "alive" and not row.draining) or [""]
        waiting, moves = self._chosen(step), list[Outcome]()
        while waiting:
            rows, sample = await self._running(), self._is_sample(step)
            _succeeded(Outcome(vm, vm in rows, error="it does not run") for vm in waiting)
            goals = {vm: step.to or next((h for h in hosts if h > rows[vm].node), hosts[0]) for vm in waiting}
            waiting = [vm for vm in waiting if goals[vm] != rows[vm].node]
            now, waiting = waiting[: step.at_once], waiting[step.at_once :]
            done = _succeeded(
                await asyncio.gather(*(self._call(requests.Migrate(vm, goals[vm])) for vm in now))
            )
            moves += done.values()
            if sample and done:
                self._keep(rows, done)
        if not moves:
            return {"moved": 0}
        return {
            "moved": len(moves),
            "mean_s": fmean(move.duration_s for move in moves),
            "downtime_ms": fmean(move.downtime_ms for move in moves),
        }

    def _keep(self, before: dict[str, VmRow], moves: dict[str, Outcome]) -> None:
        ends = {host for vm, move in moves.items() for host in (before[vm].node, move.node)}
        guests = []
        for vm, row in before.items():
            if row.node in ends:
                move = moves.get(vm, Outcome(vm, True))
                guests.append(
                    Guest(row.node, row.memory_mib, self._workloads[vm], move.node, move.duration_s)
                )
        self._result.batches.append(Batch("migration", self._run.hosts, tuple(guests)))

    async def _checkpoint(self, step: Step) -> Figures:
        clock = asyncio.get_running_loop().time
        began_s = clock()
        done = _succeeded(await self._call(requests.Checkpoint(self._ve, memory=step.memory)))
        figures = {"duration_s": clock() - began_s}
        available_mib = self._testbed.room_mib([outcome.image for outcome in done.values() if outcome.image])
        return figures if available_mib is None else figures | {"room_mib": available_mib}

    async def _suspend(self, _: Step) -> None:
        self._slept_on = {vm: row.node for vm, row in (await self._running()).items()}
        _succeeded(await self._call(requests.Suspend(self._ve)))

    async def _resume(self, _: Step) -> Figures:
        done = _succeeded(await self._call(requests.Resume(self._ve)))
        return {"moved": sum(outcome.node != self._slept_on.get(vm) for vm, outcome in done.items())}

    async def _wait(self, step: Step) -> None:
        await asyncio.sleep(step.for_s)
        waited_s = 0.0
        while step.until or step.command:
            with suppress(Unreachable):
                if await self._holds(step):
                    return
            # Asking costs the hosts CPU; the duration stays exact within 1 %.
            pause_s = max(_POLL_S, waited_s / 100)
            waited_s += pause_s
            await asyncio.sleep(pause_s)

    async def _holds(self, step: Step) -> bool:
        match step.until:
            case "running":
                return set(self._chosen(step)) <= (await self._running()).keys()
            case "relieved":
                nodes = await self._call(requests.Nodes())
                return not any(row.violation or row.cpu_demand_pct > row.cpu_capacity_pct for row in nodes)
            case "finished":
                rows = [row for row in await self._call(requests.History()) if row.number in self._submitted]
                for row in rows:
                    if row.state in ("failed", "cancelled"):
                        raise OperationFailed(f"the vjob {row.name} is {row.state}: {row.why}")
                return all(row.ended for row in rows)
            case None:
                return all(one.code == 0 for one in await self._in_guests(step))

    async def _drain(self, step: Step) -> None:
        for row in await self._call(requests.Nodes()):
            if fnmatch.fnmatchcase(row.name, step.hosts):
                await self._call(requests.Drain(row.name, wait=False))
            elif row.draining:
                await self._call(requests.Undrain(row.name))

    async def _fault(self, step: Step) -> None:
        testbed, hosts = self._testbed, fnmatch.filter(self._run.hosts.names, step.hosts)
        repairs = [testbed.inflict(step.kind, host) for host in hosts]
        await asyncio.sleep(step.for_s)
        for repair in repairs if step.for_s else ():
            await testbed.blocking(repair)

    async def _local(self, step: Step) -> Figures:
        path = os.pathsep.join((os.path.dirname(sys.executable), *os.get_exec_path()))
        process = await asyncio.create_subprocess_shell(
            step.command,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            cwd=self._run.directory,
            env={**os.environ, "PATH": path},
            start_new_session=True,
        )
        assert process.stdout is not None
        out = b""
        try:
            while more := await process.stdout.read(65536):
                out = (out + more)[-OUTPUT_MAX:]
            await process.wait()
        finally:
            for number in (signal.SIGINT, signal.SIGKILL):  # the first lets it clean up
                with suppress(ProcessLookupError, TimeoutError):
                    os.killpg(process.pid, number)
                    await asyncio.wait_for(process.communicate(), 10.0)
        if process.returncode:
            raise OperationFailed(f"{step.command!r} ended with exit code {process.returncode}")
        return _printed(out.decode(errors="replace"))


def _succeeded(outcomes: Iterable[Outcome]) -> dict[str, Outcome]:
    """The outcomes by VM. Raises `OperationFailed` if any failed, as partial figures would mislead."""
    done = {outcome.vm: outcome for outcome in outcomes}
    if failed := [outcome for outcome in done.values() if not outcome.ok]:
        first = f"{failed[0].vm}: "
        why = first + failed[0].error.removeprefix(first)
        raise OperationFailed(f"{len(failed)} of {len(done)} VMs failed; {why}")
    return done


def _last_line(text: str) -> str:
    return text.strip().rpartition("\n")[2][-OUTPUT_MAX:]


def _printed(text: str) -> Figures:
    """The figures in the last line of a command's output: a number, or the numbers of a JSON object."""
    line = _last_line(text)
    try:
        found = msgspec.json.decode(line) if line.startswith("{") else {"value": float(line)}
        return {k: float(v) for k, v in found.items() if isinstance(v, int | float) and isfinite(v)}
    except (ValueError, OverflowError, RecursionError, msgspec.DecodeError):
        return {}
