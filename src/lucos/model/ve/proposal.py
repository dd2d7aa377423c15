"""The result of `luc plan`: the changes that `luc apply` would make."""

from __future__ import annotations

import msgspec

from lucos.model.actions import Plan
from lucos.model.entities import Constraint
from lucos.model.overload import Overload


class Proposal(msgspec.Struct, frozen=True):
    """A plan, and how good it is.

    `ve`: empty: the plan ends the violations of the whole LUC.
    `values`: what the plan costs by each of the `objectives`.
    `bounds`: no plan costs less.
    `added`: VMs that boot.
    `removed`: VMs that are shut down.
    `kept`: VMs that stay.
    `rules_added`: rules of the file that do not hold for the running VE.
    `rules_removed`: rules of the running VE that the file does not have.
    `files`: files that VMs get.
    `settings`: other changes, in words.
    `overloads`: hosts to which the plan gives more CPU load than they can carry, as no other plan exists.
    `disk_mib`: for each VM that moves, about how much of its disks is copied.
    `revision`: of the VE's record, as the plan saw it; `none` for a VE that does not exist yet.
    """

    ve: str
    plan: Plan
    status: str
    objectives: tuple[str, ...] = ()
    values: tuple[float, ...] = ()
    bounds: tuple[float, ...] = ()
    added: tuple[str, ...] = ()
    removed: tuple[str, ...] = ()
    kept: tuple[str, ...] = ()
    rules_added: tuple[Constraint, ...] = ()
    rules_removed: tuple[Constraint, ...] = ()
    files: tuple[str, ...] = ()
    settings: tuple[str, ...] = ()
    overloads: tuple[Overload, ...] = ()
    disk_mib: dict[str, int] = {}
    revision: str = ""

    @property
    def changes(self) -> bool:
        """Whether anything would be done."""
        return bool(self.plan.actions or self.rules_added or self.rules_removed or self.settings)
