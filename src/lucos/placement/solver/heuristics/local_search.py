"""Local search towards target loads: the best single moves until none gains enough, then swaps.

The gain of every (VM, host) move is kept in a matrix, so that a step updates only two columns.
"""

from __future__ import annotations

import msgspec
import numpy as np

from lucos.placement.numeric.arrays import NOWHERE
from lucos.placement.objectives import moves_of
from lucos.placement.primitives import Allow, Amounts, Ints, Mask, ints
from lucos.placement.solver.heuristics.assignment import Assignment

# The number of hosts searched together: the fullest and the emptiest of the remaining hosts.
BLOCK = 64
# The number of swap partners per host. Hosts with the most complementary loads are chosen.
PARTNERS = 12
NEVER = np.iinfo(np.int64).max // 4


class Aim(msgspec.Struct, frozen=True, eq=False):
    """Target loads. Each unit of deviation costs `weight`.

    `relief`: only load above the target counts, and hosts may exceed their capacity during the search.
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
    """Move the loads of these hosts towards `aim`. Returns whether anything changed.

    A VM leaves its original host only for a gain above `worth`, and never with `stays`. With `moves_max`,
    single moves stop when that many VMs have left their original hosts.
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
    """A subset of hosts, their VMs, and the cost change of each possible move (negative is better)."""

    def __init__(self, state: Assignment, nodes: Ints, aim: Aim, worth: int, held: Mask) -> None:
        self.state, self.nodes = state, nodes
        self.aim, self.wanted = aim, aim.loads[nodes]
        self.allocatable = np.full_like(self.wanted, NEVER) if aim.relief else state.allocatable[nodes]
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
        self._update_costs(range(len(nodes)))

    def _off(self, load: Amounts, column: np.ndarray | int) -> Amounts:
        """The weighted deviation of `load` from the target loads of these hosts."""
        away = load - self.wanted[column]
        away = away.clip(min=0) if self.aim.relief else np.abs(away)
        return np.asarray((away * self.aim.weight).sum(axis=-1))

    def _update_costs(self, columns: range | tuple[int, ...]) -> None:
        """Recompute the move costs for these hosts after their loads changed."""
        load, available = self.state.load[self.nodes], self.allocatable
        for column in columns:
            now = self._off(load[column], column)
            after = load[column] + self.need
            self.entering[:, column] = np.where(
                (after <= available[column]).all(axis=1), self._off(after, column) - now, NEVER
            )
            here = self.at == column
            self.leaving[here] = self._off(load[column] - self.need[here], column) - now

    def approach(self, exchanges: bool) -> bool:
        """Make single moves, then swaps, until neither gains anything."""
        changed = False
        while len(self.vms):
            moved = self._moves() or (exchanges and self._exchanges())
            if moved:
                changed = True
            elif self.refused.any():
                # Later moves may have made some rejected moves legal.
                self.refused[:] = False
                if not self._moves():
                    break
            else:
                break
        return changed

    def _moved(self) -> Amounts:
        """[VMs, hosts] the migration penalty for each VM on each host."""
        return np.asarray((self.nodes[None] != self.host[:, None]) * self.worth[:, None])

    def _moves(self) -> bool:
        """Repeatedly make the best allowed single move. Returns whether any VM moved."""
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
        self._update_costs((before, column))

    def _exchanges(self) -> bool:
        """Make each host's best VM swap with another host. Returns whether any swap was made."""
        changed, moved = False, self._moved()
        for column in np.unique(self.at).tolist():
            load, available = self.state.load[self.nodes], self.allocatable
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
            gain[
                (here_after > available[column]).any(axis=2) | (there_after > available[there]).any(axis=2)
            ] = NEVER
            gain[self.refused[mine][:, there] | self.refused[others, column][None]] = NEVER
            i, j = np.unravel_index(int(gain.argmin()), gain.shape)
            if gain[i, j] < 0:
                changed |= self._swap(int(mine[i]), int(others[j]))
        return changed

    def _swap(self, one: int, other: int) -> bool:
        """Swap two VMs if the rules allow it. Otherwise mark both moves as rejected."""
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
        self._update_costs((here, there))
        return True


def _held(state: Assignment, stays: bool) -> Mask:
    """[VMs] the immovable VMs: pinned by a rule or, with `stays`, still on their original host."""
    arrays = state.arrays
    held: Mask = np.asarray((state.place == arrays.host) & arrays.runs_now & stays)
    for rule in state.hard:
        if isinstance(rule, Allow) and rule.nodes.sum() == 1:
            held[rule.vms] |= state.place[rule.vms] == rule.nodes.argmax()
    return held
