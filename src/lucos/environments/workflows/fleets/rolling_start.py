"""The rolling start of a fleet: each host starts its next VM when one of its guests has answered."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from heapq import heapreplace
from math import ceil, inf
from statistics import fmean

import msgspec

from lucos.actors import Message
from lucos.actors.conversation import together
from lucos.actors.ports import Checkpoint, Hold, RunCommand
from lucos.common.errors import (
    EnvironmentMissing,
    LucError,
    OperationFailed,
    Refused,
    UnknownObject,
    Unreachable,
    from_wire,
)
from lucos.environments.context import ACTION_TIMEOUT_S, TrackerContext
from lucos.environments.name_lookup import locations
from lucos.environments.workflows.checkpoint import READY_S, with_renewals
from lucos.environments.workflows.fleets.guest_identity import AFTER_CLOUD_INIT, identity_script
from lucos.model import Boot, Kill, Node, Outcome, Resume, VmSpec, VmState
from lucos.model.events import EventKind
from lucos.model.ve.fleet import Fleet
from lucos.resources import ownership
from lucos.resources.messages import Execute, Executed
from lucos.resources.plan_execution import RESEND_S

# Give up on a host after this many failures in a row, and on an image after this many without a success.
STRIKES = 2
# A guest counts as hung after HUNG_TIMES the slowest start of its image, and at least HUNG_MIN_S.
HUNG_TIMES, HUNG_MIN_S = 5.0, 60.0
# The boot time allowed to a guest without a guest agent, before its host starts the next VM.
BLIND_BOOT_S = 10.0
# The share of `timeout_s` that a guest agent may take to answer after the guest has booted.
LATE_SHARE = 0.1
POLL_S = 0.3
# A migrating VM cannot be killed, so kills are retried.
KILLS_MAX, BUSY_S = 10, 3.0
RECENT = 8
INTERRUPTED = "luc deploy was interrupted"
CAUSE = "asked to deploy"


class RollingStart:
    """`up` has the VMs that answer, `failures` the host and the reason of each failed try, by VM.

    VMs that are `unsure` may run on a host that does not answer. `templates` are the memory images that were
    made. `strikes` counts the failures in a row of each host.
    """

    def __init__(self, ctx: TrackerContext, fleet: Fleet, began_s: float) -> None:
        self.up: dict[str, Outcome] = {}
        self.failures: dict[str, list[tuple[str, str]]] = {}
        self.unsure: dict[str, str] = {}
        self.templates: dict[VmSpec, str] = {}
        self.strikes: Counter[str] = Counter()
        self.over = False
        self._silent: Counter[str] = Counter()  # image -> guests that never answered
        self.obstacles: dict[str, str] = {}  # image -> why its guests take no commands
        self._ctx, self._name, self._rollout, self._began_s = ctx, fleet.ve.name, fleet.rollout, began_s
        self._now_s = ctx.world.now_s
        self._specs = {vm.id: vm for vm in fleet.ve.vms}
        self._queues: dict[str, deque[str]] = {}
        self._where: dict[str, str] = {}
        self._vendors: dict[str, str] = {}  # by host
        self._since_s: dict[str, dict[str, float]] = {}  # host -> starting VM -> start time
        self._took_s: dict[str, deque[float]] = {}  # host -> durations of recent starts
        self._slowest_s: dict[str, float] = {}  # by image

    @property
    def interrupted(self) -> bool:
        return self._name not in self._ctx.deploying

    def lacks_agent(self, image: str) -> bool:
        return self._silent[image] >= min(STRIKES, len(self._specs)) and image not in self._slowest_s

    def fail(self, vm: str, node: str, why: str) -> None:
        self.up.pop(vm, None)
        self.failures.setdefault(vm, []).append((node, why))
        self._ctx.world.emit(EventKind.FLEET_FAILED, self._name, f"{vm} on {node}: {why}", vm=vm)

    def left_s(self) -> float | None:
        """Estimated seconds until the last host finishes; None until one start has been timed."""
        paces_s = {node: fmean(took_s) for node, took_s in self._took_s.items()}
        if not paces_s:
            return None
        usual_s, left_s = fmean(paces_s.values()), 0.0
        for node, queue in self._queues.items():
            ages_s = [self._now_s() - since_s for since_s in self._since_s.get(node, {}).values()]
            pace_s = paces_s.get(node) or max([usual_s, *ages_s])
            # Assume that an overdue start needs as much more time as it is overdue.
            ends_s = sorted(abs(pace_s - age_s) for age_s in ages_s) or [0.0]
            for _ in queue:
                heapreplace(ends_s, ends_s[0] + pace_s)
            left_s = max(left_s, *ends_s)
        return left_s

    async def roll(self, where: Mapping[str, str], nodes: Mapping[str, Node]) -> None:
        """Try to start each VM once, on its host in `where`."""
        self._where = dict(where)
        self._vendors = {name: node.platform.vendor for name, node in nodes.items()}
        left = dict(where)
        if self._rollout.start == "clone":
            kinds: dict[VmSpec, list[str]] = {}
            for vm in where:
                kinds.setdefault(self._kind(vm), []).append(vm)
            for kind, vms in kinds.items():
                if kind not in self.templates and len(vms) > 1:
                    await self._try(vms[0], template=True)
                    for vm in vms[:1] if kind in self.templates else vms:
                        del left[vm]
        self._queues = {}
        for vm, node in left.items():
            self._queues.setdefault(node, deque()).append(vm)
        slots = {
            node: self._rollout.at_once or ceil(nodes[node].capacity.cpu_pct / 100) or 1
            for node in self._queues
        }
        workers = [partial(self._work, node) for node, count in slots.items() for _ in range(count)]
        await together(workers, len(workers))

    async def _work(self, node: str) -> None:
        queue = self._queues[node]
        while queue and self.strikes[node] < STRIKES and node not in self._ctx.gone and not self.interrupted:
            vm = queue.popleft()
            if not self.lacks_agent(self._specs[vm].image):
                await self._try(vm)

    async def _try(self, vm: str, *, template: bool = False) -> None:
        node, spec = self._where[vm], self._specs[vm]
        began_s = self._since_s.setdefault(node, {})[vm] = self._now_s()
        image = self.templates.get(self._kind(vm), "") if self.templates else ""
        action = Resume(vm, node) if image else Boot(vm, node)
        order = partial(Execute, action=action, cause=CAUSE, spec=spec, image=image, overbook=True)
        exists = False
        try:
            await self._ask(vm, order, RESEND_S)
            exists = True
            if not self._rollout.agent:
                await self._ctx.calls.pause(BLIND_BOOT_S)
            elif not image:
                await self._set_up(spec, "sync" if template else "")
            if template:
                await self._keep_memory(spec)
        except LucError as error:
            self.strikes[node] += 1
            self.fail(vm, node, error.message.removeprefix(f"{vm}: "))
            if vm not in self.unsure and (exists or not isinstance(error, Refused)):
                await self._end(vm)
        else:
            self.strikes[node] = 0
            at_s = self._now_s() - self._began_s
            self.up[vm] = Outcome(vm, True, VmState.RUNNING, self._where[vm], duration_s=at_s)
            if not template:
                self._took_s.setdefault(node, deque(maxlen=RECENT)).append(self._now_s() - began_s)
        del self._since_s[node][vm]

    async def _ask(self, vm: str, order: Callable[[int], Message], again_s: float = 0.0) -> Executed:
        answer = (await self._ctx.ask_hosts({vm: order}, self._where, ACTION_TIMEOUT_S, again_s))[vm]
        if answer is None:
            raise Unreachable(f"{self._where[vm]} does not answer")
        if answer.unsure:
            self.unsure[vm] = self._where[vm]
        if not answer.ok:
            raise from_wire(answer.kind, answer.error)
        return answer

    async def _set_up(self, spec: VmSpec, then: str) -> None:
        """Wait until the guest answers, give it its identity, and run the command `then`."""
        vm, began_s, pid, heard = spec.id, self._now_s(), 0, False
        line = f"set -e\n{AFTER_CLOUD_INIT if spec.cloud_init else ''}{identity_script(spec)}{then}"
        last_s, cause = inf, ""
        while (waited_s := self._now_s() - began_s) < min(self._patience_s(spec), last_s):
            await self._ctx.calls.pause(max(POLL_S, waited_s / 10))
            if self.interrupted:
                raise OperationFailed(INTERRUPTED)
            try:
                ran = (await self._ask(vm, partial(RunCommand, vm=vm, line=line, pid=pid))).ran
            except UnknownObject:
                await self._follow(vm)
            except EnvironmentMissing as error:
                cause = self.obstacles[spec.image] = error.message.removeprefix(f"{vm}: ")
                if last_s == inf and not heard and spec.image not in self._slowest_s:
                    last_s = self._now_s() - began_s + LATE_SHARE * self._rollout.timeout_s
                    self._ctx.world.emit(EventKind.FLEET_AGENTLESS, self._name, error.message, vm=vm)
            except LucError:
                pid, last_s, cause = 0, inf, ""  # cloud-init may have rebooted the guest
                if self._where[vm] in self._ctx.gone:
                    raise
            else:
                assert ran is not None
                pid, heard, last_s, cause = ran.pid, True, inf, ""
                if ran.code:
                    raise OperationFailed(f"its identity cannot be set: {ran.err_tail}")
                if ran.code == 0:
                    took_s = self._now_s() - began_s
                    self._slowest_s[spec.image] = max(took_s, self._slowest_s.get(spec.image, 0.0))
                    return
        self._silent[spec.image] += STRIKES if waited_s >= last_s else not heard
        raise OperationFailed(
            cause or f"its guest did not {'finish its set-up' if heard else 'answer'} in {waited_s:.0f} s"
        )

    def _patience_s(self, spec: VmSpec) -> float:
        if spec.id in self.failures or spec.image not in self._slowest_s:
            return self._rollout.timeout_s
        return min(self._rollout.timeout_s, max(HUNG_MIN_S, HUNG_TIMES * self._slowest_s[spec.image]))

    async def _follow(self, vm: str) -> None:
        """Find a VM that the scheduler may have moved. A survey is not atomic, so try twice."""
        for _ in range(2):
            if node := locations(await self._ctx.poll()).get(vm):
                self._where[vm] = node
                return
            await self._ctx.calls.pause(1.0)
        raise UnknownObject("it ended while it started")

    async def _keep_memory(self, spec: VmSpec) -> None:
        """Checkpoint this VM with its memory, as the template for clones of the same kind."""
        vm, hold = spec.id, self._ctx.calls.number()
        # A frozen disk would cost each clone a thaw, which writes to it.
        for still in (False, True):
            order = partial(Hold, vm=vm, hold=hold, for_s=READY_S, still=still, freeze=False)
            await with_renewals(self._ctx, {vm: self._where[vm]}, hold, self._ask(vm, order))
        kept = await self._ask(vm, partial(Checkpoint, vm=vm, hold=hold, memory=True))
        self.templates[self._kind(vm)] = f"{vm}@{kept.version}"

    async def _end(self, vm: str) -> None:
        """Kill a failed VM. It stays `unsure` until its host confirms, so a retry never runs it twice."""
        for _ in range(KILLS_MAX):
            node = self.unsure[vm] = self._where[vm]
            kill = {vm: Kill(vm, node, discard=True)}
            answer = (await self._ctx.act(kill, self._where, "it failed to start"))[vm]
            if answer is None:
                return
            if not answer.ok:
                with suppress(UnknownObject):
                    await self._follow(vm)
                    await self._ctx.calls.pause(BUSY_S)
                    continue
                if not answer.gone:
                    continue
            if self._specs[vm].leased:
                with suppress(LucError):  # its host clears the record too
                    await ownership.give_up(self._ctx.calls, vm, node)
            del self.unsure[vm]
            return

    def _kind(self, vm: str) -> VmSpec:
        """The part of a spec that must match for VMs to share a memory template."""
        spec, vendor = self._specs[vm], self._vendors.get(self._where[vm], "")
        return msgspec.structs.replace(spec, id="", interface=None, constraints=(), uuid="", vendor=vendor)
