"""Adds time to a placement model: when each VM and host acts, and which resources are in use meanwhile.

A VM occupies its old host until its action ends, and its new host from the action's start. A VM that stays
has its new allocation from the action's end. Cumulative constraints cover every instant; `exact.rules` covers
the final state.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec
import numpy as np

from lucos.model import BootNode
from lucos.placement.constraints.lowered import usage_now
from lucos.placement.numeric.arrays import NOWHERE, SLEEPING
from lucos.placement.primitives import Online, Total
from lucos.placement.solver.exact.cpsat import negated
from lucos.placement.solver.exact.rules import Encoder
from lucos.placement.solver.planner.actions import vm_ticks
from lucos.placement.solver.planner.timing import Span, TimedModel

Literals = tuple[int, ...]


class Act(msgspec.Struct, eq=False):
    """The one action a VM may take. `stays`: the literal that it keeps its host; None: it does not.

    `comes` are (literal, host) of the hosts it may enter. `host` is the host it runs on now, or NOWHERE.
    """

    vm: int
    start: int
    end: int
    host: int
    stays: int | None = None
    comes: list[tuple[int, int]] = []
    migrates: bool = False

    @property
    def leaves(self) -> Literals:
        """Enforcement literals that are true unless the VM stays on its host."""
        return () if self.stays is None else (negated(self.stays),)


class PowerSwitch(msgspec.Struct, eq=False):
    """A host that may be switched on or off; `given` is true when it is."""

    node: int
    start: int
    end: int
    given: Literals


class Holding(msgspec.Struct, eq=False):
    """Intervals with their usage of a host, [R + 1] (the last counts VMs). `most` is the worst-case total."""

    spans: list[tuple[int, list[int]]] = []
    most: list[int] = []


class Timeline:
    """Variables and rows for times, over an encoded placement whose model is a `TimedModel`."""

    def __init__(self, encoder: Encoder, model: TimedModel, pair_ticks: list[int]) -> None:
        self.encoder, self.model, self.arrays = encoder, model, encoder.arrays
        self.choices, self.pair_ticks = encoder.choices, pair_ticks
        self._busy = {step.action.vm: self.arrays.ticks(step.end_s) for step in self.arrays.problem.ongoing}
        # The remaining ticks of each host that is already booting.
        self.booting = {
            self.arrays.node_index[step.action.node]: self.arrays.ticks(step.end_s)
            for step in self.arrays.problem.ongoing
            if isinstance(step.action, BootNode)
        }
        self.acts: dict[int, Act] = {}
        for row in range(len(self.choices.vms)):
            self._placed(row)
        for vm in np.flatnonzero(~self.arrays.runs & (self.arrays.target != self.arrays.state)).tolist():
            self._stopped(vm)
        self.switches: dict[int, PowerSwitch] = dict(self._switches())
        # (VM, "pause" or "unpause") -> start and end.
        self.pauses: dict[tuple[int, str], tuple[int, int]] = {}

    def _earliest(self, vm: int) -> int:
        return self.model.units_up(self._busy.get(self.arrays.vms[vm], 0))

    def _placed(self, row: int) -> None:
        """Add the action of a VM that the model places, unless the VM can only stay unchanged."""
        arrays, model = self.arrays, self.model
        vm = int(self.choices.vms[row])
        pairs = self.choices.pairs(row)
        nodes = self.choices.node[pairs.start : pairs.stop].tolist()
        host = int(arrays.host[vm]) if arrays.runs_now[vm] else NOWHERE
        comes = [(p, n) for p, n in zip(pairs, nodes, strict=True) if n != host]
        stays = next((p for p, n in zip(pairs, nodes, strict=True) if n == host), None)
        changed = bool(np.any(arrays.need[vm] != arrays.use[vm]))
        if not comes and not changed:
            return
        act = Act(vm, model.time(), model.time(), host, stays, comes, host != NOWHERE)
        lengths = [model.units_up(self.pair_ticks[p]) for p in pairs]
        model.linear((act.end, act.start, *pairs), (1, -1, *(-t for t in lengths)), low=0, high=0)
        given: Literals = ()
        if stays is not None and not changed:
            model.at(act.end, 0, (stays,))
            given = act.leaves
        if earliest := self._earliest(vm):
            model.linear((act.start,), (1,), low=earliest, given=given)
        self.acts[vm] = act

    def pause(self, vm: int, kind: str) -> tuple[int, int]:
        """The instants at which pausing or unpausing the VM starts and ends."""
        self.pauses[vm, kind] = self.model.lasting(vm_ticks(self.arrays, kind, vm))
        return self.pauses[vm, kind]

    def _stopped(self, vm: int) -> None:
        arrays, model = self.arrays, self.model
        host = int(arrays.host[vm]) if arrays.runs_now[vm] else NOWHERE
        act = Act(vm, *model.lasting(int(arrays.change_ticks[vm])), host)
        model.linear((act.start,), (1,), low=self._earliest(vm))
        self.acts[vm] = act

    def _switches(self) -> Iterator[tuple[int, PowerSwitch]]:
        """Boot hosts before any VM enters, and shut them down after all VMs and saved memory have left."""
        arrays, model = self.arrays, self.model
        for node in range(len(arrays.nodes)):
            on, was_on = int(self.encoder.online[node]), bool(arrays.online[node])
            if on == (Encoder.ON if was_on else Encoder.OFF):
                continue
            given: Literals = () if on < 0 else (negated(on) if was_on else on,)
            ticks = self.booting.get(node, int(arrays.node_ticks[node]))
            switch = PowerSwitch(node, *model.lasting(ticks, given), given)
            if node in self.booting:
                model.at(switch.start, 0)
            if given:
                for instant in (switch.start, switch.end):
                    model.at(instant, 0, (negated(given[0]),))
            for step in arrays.problem.ongoing:
                if was_on and step.action.vm and arrays.nodes[node] in step.action.nodes:
                    model.linear(
                        (switch.start,),
                        (1,),
                        low=self._earliest(arrays.vm_index[step.action.vm]),
                        given=given,
                    )
            for act in self.acts.values():
                if was_on and (act.host == node or self._image(act.vm) == node):
                    model.after(switch.start, act.end, given)
                for literal, there in act.comes:
                    if there == node and not was_on:
                        model.after(act.start, switch.end, (literal,))
            yield node, switch

    def _image(self, vm: int) -> int:
        return int(self.arrays.host[vm]) if self.arrays.state[vm] == SLEEPING else NOWHERE

    def _holdings(self) -> dict[int, Holding]:
        """The intervals in which acting VMs occupy each host."""
        arrays, model = self.arrays, self.model
        use = np.hstack([arrays.use, np.ones((len(arrays.vms), 1), np.int64)])
        need = np.hstack([arrays.need, np.ones((len(arrays.vms), 1), np.int64)])
        found: dict[int, Holding] = {}

        def hold(node: int, span: int, amounts: list[int]) -> Holding:
            holding = found.setdefault(node, Holding([], [0] * (len(arrays.resources) + 1)))
            holding.spans.append((span, amounts))
            return holding

        def grow(holding: Holding, amounts: list[int]) -> None:
            holding.most = [a + b for a, b in zip(holding.most, amounts, strict=True)]

        for vm, act in self.acts.items():
            had, gets = use[vm].tolist(), need[vm].tolist()
            if act.host != NOWHERE:
                holding = hold(act.host, model.until(act.end), had)
                peak = had
                if act.stays is not None:
                    hold(act.host, model.since(act.end, (act.stays,)), gets)
                    more = [max(g - h, 0) for g, h in zip(gets, had, strict=True)]
                    peak = [h + m for h, m in zip(had, more, strict=True)]
                    if any(more):
                        hold(act.host, model.between(act.start, act.end, (act.stays,)), more)
                grow(holding, peak)
            for literal, node in act.comes:
                grow(hold(node, model.since(act.start, (literal,)), gets), gets)
        for node, vm, ticks in arrays.leaving:
            span = model.until(model.fixed(ticks))
            grow(hold(node, span, use[vm].tolist()), use[vm].tolist())
        return found

    def bind_capacity(self, totals: list[Total]) -> None:
        """Enforce capacities and continuous totals at every instant.

        An overloaded host may not get fuller.
        """
        arrays, now = self.arrays, usage_now(self.arrays)
        still = now.copy()
        for act in self.acts.values():
            if act.host != NOWHERE:
                still[act.host, :-1] -= arrays.use[act.vm]
                still[act.host, -1] -= 1
        for node, vm, _ in arrays.leaving:
            still[node, :-1] -= arrays.use[vm]
            still[node, -1] -= 1
        holdings = self._holdings()
        for node, holding in holdings.items():
            available = np.maximum(arrays.capacity[node], now[node, :-1]) - still[node, :-1]
            for resource in range(len(arrays.resources)):
                self._bound([holding], resource, int(available[resource]))
        for total in totals:
            inside = [holding for node, holding in holdings.items() if total.nodes[node]]
            available = total.limit - int(still[total.nodes, total.resource].sum())
            self._bound(inside, total.resource, available)

    def _bound(self, holdings: list[Holding], resource: int, available: int) -> None:
        if sum(holding.most[resource] for holding in holdings) <= available:
            return
        spans: list[Span] = [
            (span, amounts[resource])
            for holding in holdings
            for span, amounts in holding.spans
            if amounts[resource]
        ]
        self.model.cumulative(spans, available)

    def bind_online(self, rule: Online) -> None:
        """A host counts from the start of its boot, and until the end of its shutdown."""
        model, spans, kept = self.model, list[Span](), 0
        for node in np.flatnonzero(rule.nodes).tolist():
            switch = self.switches.get(node)
            if switch is None:
                kept += int(self.arrays.online[node])
            elif self.arrays.online[node]:
                spans.append((model.until(switch.end, switch.given), 1))
                spans += [(model.always((negated(g),)), 1) for g in switch.given]
            else:
                spans.append((model.since(switch.start, switch.given), 1))
        if len(spans) + kept > rule.limit:
            model.cumulative(spans, rule.limit - kept)
