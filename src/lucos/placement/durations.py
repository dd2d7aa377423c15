"""Durations of actions: formulas linear in memory, which a VM or host may override."""

from __future__ import annotations

import msgspec

from lucos.placement.cluster import Node, Vm


class Linear(msgspec.Struct, frozen=True):
    """`base_s` plus `per_unit_s` for each unit of the memory resource that the VM is allocated."""

    base_s: float = 1.0
    per_unit_s: float = 0.0


_ONE = Linear()


class Durations(msgspec.Struct, frozen=True):
    """Duration formulas, keyed by the tags of `lucos.model` actions. `resume_remote` is a non-local resume.

    An action without a formula takes 1 s, as in BtrPlace. `memory` names the resource that the formulas are
    linear in. Times are rounded up to `tick_s`.
    """

    formulas: dict[str, Linear] = {}
    memory: str = "memory"
    tick_s: float = 0.001

    def of_vm(self, kind: str, vm: Vm) -> float:
        """The duration in seconds of an action on `vm`. A network model overrides it for migrations."""
        if kind in vm.durations_s:
            return vm.durations_s[kind]
        plain = "resume" if kind == "resume_remote" else kind
        if plain in vm.durations_s:
            return vm.durations_s[plain]
        formula = self.formulas.get(kind, self.formulas.get(plain, _ONE))
        return formula.base_s + formula.per_unit_s * vm.demand.get(self.memory, 0.0)

    def of_node(self, kind: str, node: Node) -> float:
        return node.durations_s.get(kind, self.formulas.get(kind, _ONE).base_s)


ENTROPY = Durations(
    {
        "boot": Linear(5),
        "shutdown": Linear(2),
        "migrate": Linear(0, 0.1),
        "suspend": Linear(4),
        "resume": Linear(5),
        "resume_remote": Linear(6),
        "boot_node": Linear(6),
        "shutdown_node": Linear(6),
        "pause": Linear(0),
        "unpause": Linear(0),
    }
)
"""Entropy 2.1's constants (memory in MB)."""

CONTEXT_SWITCH = Durations(
    {
        "boot": Linear(6),
        "shutdown": Linear(1),
        "migrate": Linear(0, 0.1),
        "suspend": Linear(0, 0.1),
        "resume": Linear(0, 0.1),
        "resume_remote": Linear(0, 0.2),
        "pause": Linear(0),
        "unpause": Linear(0),
    }
)
"""The cost model of the context-switch paper (VTDC 2010): everything but run and stop is linear in memory."""
