"""Local search for loads near an aim: the best single move of all until none is worth it, then exchanges.

What a move gains is kept up to date for all VMs and nodes at once, so that a step costs two columns.
"""

from __future__ import annotations

import msgspec
import numpy as np

from lucos.placement.numeric.arrays import NOWHERE
from lucos.placement.objectives import moves_of
from lucos.placement.primitives import Allow, Amounts, Ints, Mask, ints
from lucos.placement.solver.heuristics.assignment import Assignment

# Nodes that are looked at together: the fullest and the emptiest of those that are left.
BLOCK = 64
# Nodes with which one exchanges VMs: those that lack most what it has too much of.
PARTNERS = 12
NEVER = np.iinfo(np.int64).max // 4


class Aim(msgspec.Struct, frozen=True, eq=False):
    """The loads that are wanted; a unit away from them counts `weight`.

    `relief`: only what is above counts, and nodes may hold more than their capacity until it is gone.
    """

    loads: Amounts  # [N, R]
    weight: Amounts  # [R]
    relief: bool = False


def approach(
    state: Assignment,
    nodes: Ints,
    aim: Aim,
    worth: int = 0,
    *,
    exchanges: bool = True,
    moves_max: int | None = None,
    stays: bool = False,
) -> bool:
    """Bring the loads of these nodes nearer to the aim; whether anything changed.

    A VM leaves the node on which it runs when the plan begins only if that gains more than `worth`, and not
    at all if it `stays`. With `moves_max` single moves end when so many VMs have left theirs.
    """
    held = _held(state, stays)
    above = ((state.load - aim.loads) * aim.weight).sum(axis=1)[nodes]
    order = nodes[np.argsort(-above, kind="stable")]
    half, changed = BLOCK // 2, False
    while len(order) > 1:
        if aim.relief and not (state.load > aim.loads)[order].any():
            break
        last = max(len(order) - half, half)
        block = _Block(state, np.concatenate([order[:half], order[last:]]), aim, worth, held)
        block.moves_max = moves_max
        changed |= block.approach(exchanges)
        order = order[half:last]
    return changed


class _Block:
    """Some nodes, the VMs on them, and what moving each VM to each node changes (below 0: better)."""

    def __init__(self, state: Assignment, nodes: Ints, aim: Aim, worth: int, held: Mask) -> None:
        self.state, self.nodes = state, nodes
        self.aim, self.wanted = aim, aim.loads[nodes]
        self.room = np.full_like(self.wanted, NEVER) if aim.relief else state.room[nodes]
        guests = ints(sorted(vm for node in nodes for vm in state.guests[node]))
        self.vms = guests[~held[guests]]
        self.need = state.arrays.need[self.vms]
        self.host = state.arrays.place_now[self.vms]
        self.worth = worth * (self.host != NOWHERE)
        column = np.full(len(state.arrays.nodes), NOWHERE)
        column[nodes] = np.arange(len(nodes))
        self.at = column[state.place[self.vms]]
        self.refused = np.zeros((len(self.vms), len(nodes)), dtype=np.bool_)
        self.moves_max: int | None = None
        self.entering = np.zeros((len(self.vms), len(nodes)), dtype=np.int64)
        self.leaving = np.zeros(len(self.vms), dtype=np.int64)
        self._look_at(range(len(nodes)))

    def _off(self, load: Amounts, column: np.ndarray | int) -> Amounts:
        """How far loads are from what is wanted of these nodes."""
        away = load - self.wanted[column]
        away = away.clip(min=0) if self.aim.relief else np.abs(away)
        return np.asarray((away * self.aim.weight).sum(axis=-1))

    def _look_at(self, columns: range | tuple[int, ...]) -> None:
        """The loads of these nodes changed."""
        load, room = self.state.load[self.nodes], self.room
        for column in columns:
            now = self._off(load[column], column)
            after = load[column] + self.need
            self.entering[:, column] = np.where(
                (after <= room[column]).all(axis=1), self._off(after, column) - now, NEVER
            )
            here = self.at == column
            self.leaving[here] = self._off(load[column] - self.need[here], column) - now

    def approach(self, exchanges: bool) -> bool:
        """Moves while one is worth it, then exchanges, until neither is."""
        changed = False
        while len(self.vms):
            moved = self._moves() or (exchanges and self._exchanges())
            if moved:
                changed = True
            elif self.refused.any():
                # The moves since may have ended what the rules had against some.
                self.refused[:] = False
                if not self._moves():
                    break
            else:
                break
        return changed

    def _moved(self) -> Amounts:
        """[VMs, nodes] what being there costs for having been moved."""
        return np.asarray((self.nodes[None] != self.host[:, None]) * self.worth[:, None])

    def _moves(self) -> bool:
        """The best single move that the rules allow, and so on; whether there was any."""
        rows, changed = np.arange(len(self.vms)), False
        moved = self._moved()
        while self.moves_max is None or moves_of(self.state.arrays, self.state.place) < self.moves_max:
            gain = self.entering + moved
            gain += (self.leaving - moved[rows, self.at])[:, None]
            gain[self.refused] = NEVER
            gain[rows, self.at] = NEVER
            row, column = (int(i) for i in np.unravel_index(int(gain.argmin()), gain.shape))
            if gain[row, column] >= 0:
                return changed
            if self._may_go(row, column):
                self._put(row, column)
                changed = True
            else:
                self.refused[row, column] = True
        return changed

    def _may_go(self, row: int, column: int) -> bool:
        vm, node = int(self.vms[row]), int(self.nodes[column])
        fits = self.aim.relief or self.state.fits(vm, ints([node]))[0]
        return bool(fits and self.state.allowed(vm)[node])

    def _put(self, row: int, column: int) -> None:
        before = int(self.at[row])
        self.state.put(int(self.vms[row]), int(self.nodes[column]))
        self.at[row] = column
        self._look_at((before, column))

    def _exchanges(self) -> bool:
        """For each node the best exchange of one of its VMs for one of another; whether there was any."""
        changed, moved = False, self._moved()
        for column in np.unique(self.at).tolist():
            load, room = self.state.load[self.nodes], self.room
            off = self._off(load, np.arange(len(self.nodes)))
            apart = (load - self.wanted) * self.aim.weight.astype(np.float64)
            partners = np.argsort(apart @ apart[column], kind="stable")[:PARTNERS]
            mine = np.flatnonzero(self.at == column)
            others = np.flatnonzero(np.isin(self.at, partners[partners != column]))
            if not len(mine) or not len(others):
                continue
            there = self.at[others]
            more = self.need[others][None] - self.need[mine][:, None]
            here_after, there_after = load[column] + more, load[there][None] - more
            gain = self._off(here_after, column) - off[column] + self._off(there_after, there) - off[there]
            gain += (moved[others, column] - moved[others, there])[None]
            gain += moved[mine][:, there] - moved[mine, column][:, None]
            gain[(here_after > room[column]).any(axis=2) | (there_after > room[there]).any(axis=2)] = NEVER
            gain[self.refused[mine][:, there] | self.refused[others, column][None]] = NEVER
            i, j = np.unravel_index(int(gain.argmin()), gain.shape)
            if gain[i, j] < 0:
                changed |= self._swap(int(mine[i]), int(others[j]))
        return changed

    def _swap(self, one: int, other: int) -> bool:
        """Exchange two VMs if the rules allow it; else neither goes there again."""
        here, there = int(self.at[one]), int(self.at[other])
        state, vm = self.state, int(self.vms[other])
        state.put(vm, NOWHERE)
        fine = self._may_go(one, there)
        if fine:
            state.put(int(self.vms[one]), int(self.nodes[there]))
            fine = self._may_go(other, here)
        if not fine:
            state.put(int(self.vms[one]), int(self.nodes[here]))
            state.put(vm, int(self.nodes[there]))
            self.refused[one, there] = self.refused[other, here] = True
            return False
        state.put(vm, int(self.nodes[here]))
        self.at[one], self.at[other] = there, here
        self._look_at((here, there))
        return True


def _held(state: Assignment, stays: bool) -> Mask:
    """[VMs] that a rule allows only the node where they are, and with `stays` all that are where they run."""
    arrays = state.arrays
    held: Mask = np.asarray((state.place == arrays.host) & arrays.runs_now & stays)
    for rule in state.hard:
        if isinstance(rule, Allow) and rule.nodes.sum() == 1:
            held[rule.vms] |= state.place[rule.vms] == rule.nodes.argmax()
    return held
