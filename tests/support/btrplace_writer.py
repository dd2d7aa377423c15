"""Writes problems as BtrPlace's instances, for tests of the reader."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from lucos.common.errors import InputError
from lucos.model import Constraint
from lucos.model.signature import Role
from lucos.placement import SIGNATURES, Objective, Problem
from lucos.placement.interchange.btrplace_plan import model_of
from lucos.placement.interchange.btrplace_rules import KIND_OF, OBJECTIVES, whole
from lucos.placement.interchange.numbers import numbers_of

_ID_OF = {kind: name for name, kind in KIND_OF.items()} | {"precedence": "Precedence"}
_SINGLE = "ban deadline fence killed noDelay preserve ready root running sleeping".split()  # noqa: SIM905
_SINGLE_NODE = ("online", "offline", "overbook", "quarantine")
_AMOUNT_OF = {"overbook": "ratio", "deadline": "timestamp"}


def write_instance(problem: Problem) -> bytes:
    """The problem as BtrPlace reads it; `InputError` for what it cannot say (soft rules, fractions)."""
    vms, nodes = numbers_of(problem)
    return msgspec.json.encode(
        {
            "model": model_of(problem),
            "constraints": [written(rule, vms, nodes) for rule in problem.constraints],
            "objective": {"id": objective_id(problem.objective)},
        }
    )


def objective_id(objective: tuple[Objective, ...]) -> str:
    """BtrPlace's name; `InputError` when it has none for this one."""
    for name, meant in OBJECTIVES.items():
        if objective == meant:
            return name
    raise InputError(
        f"BtrPlace has no objective {','.join(objective)}",
        hint="choose sum_of_ends or migrations,sum_of_ends, or write our own format",
    )


def written(rule: Constraint, vms: Mapping[str, int], nodes: Mapping[str, int]) -> dict[str, object]:
    """A rule as BtrPlace writes it; `InputError` for what it cannot say."""
    if rule.kind not in _ID_OF or rule.weight or rule.relocate:
        raise InputError(f"BtrPlace cannot say {rule}", hint="write our own format")
    signature, kind = SIGNATURES[rule.kind], rule.kind
    out: dict[str, object] = {"id": _ID_OF[kind]}
    for role in signature.takes:
        match role:
            case Role.VM if _ID_OF[kind] == "Precedence":
                out |= {"vm1": vms[rule.vms[0]], "vm2": vms[rule.vms[1]]}
            case Role.VM | Role.VMS:
                _put(out, "vm", kind in _SINGLE, rule, [vms[name] for name in rule.vms])
            case Role.NODE | Role.NODES:
                _put(out, "node", kind in _SINGLE_NODE, rule, [nodes[name] for name in rule.nodes])
            case Role.SETS:
                field = "vParts" if Role.GROUPS in signature.takes else "parts"
                out[field] = [[vms[name] for name in names] for names in rule.sets]
            case Role.GROUPS:
                field = "pParts" if Role.SETS in signature.takes else "parts"
                out[field] = [[nodes[name] for name in names] for names in rule.groups]
            case Role.RESOURCE:
                out["rc"] = rule.resource
            case Role.AMOUNT:
                out[_AMOUNT_OF.get(kind, "amount")] = _amount(kind, rule.amount)
    return out | {"continuous": rule.continuous}


def _put(out: dict[str, object], field: str, single: bool, rule: Constraint, numbers: list[int]) -> None:
    if single and len(numbers) != 1:
        raise InputError(f"BtrPlace takes one {field}: {rule}", hint="write one rule for each")
    out[field if single else f"{field}s"] = numbers[0] if single else numbers


def _amount(kind: str, amount: float) -> object:
    if kind == "deadline":
        minutes, seconds = divmod(whole(amount, "a deadline"), 60)
        return f"+{minutes // 60}:{minutes % 60}:{seconds}"
    return amount if kind == "overbook" else whole(amount, f"the amount of {kind}")
