"""The result of `luc plan`: the changes that `luc apply` would make."""

from __future__ import annotations

import msgspec

from lucos.model.actions import Plan
from lucos.model.entities import Constraint
from lucos.model.overload import Overload
from lucos.model.ve.changes import Change
from lucos.model.ve.rename import LikelyRename


class Proposal(msgspec.Struct, frozen=True):
    """A proposed plan, with its cost.

    `ve`: the VE; empty if the plan resolves the violations of the whole cluster.
    `values`: the plan's cost for each of the `objectives`.
    `bounds`: lower bounds on these costs.
    `added`: VMs that boot.
    `removed`: VMs that are shut down.
    `kept`: VMs that stay.
    `rules_added`: rules of the file that the running VE does not have.
    `rules_removed`: rules of the running VE that the file does not have.
    `files`: files that VMs get.
    `settings`: descriptions of other changes.
    `overloads`: hosts whose CPU the plan overloads, as no other plan exists.
    `disk_mib`: the estimated disk data to copy for each migrating VM.
    `revision`: the revision of the VE's record on which the plan is based; `none` for a new VE.
    `diff`: every change, with its old and new value.
    `pending`: earlier changes that still wait for a reboot.
    `renames`: dropped and added VMs that may be one VM. To keep its disk, send `rename` and plan again.
    `reimaged`: VMs whose boot disks are replaced. `apply` needs them in `reimage`.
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
    diff: tuple[Change, ...] = ()
    pending: tuple[Change, ...] = ()
    renames: tuple[LikelyRename, ...] = ()
    reimaged: tuple[str, ...] = ()

    @property
    def changes(self) -> bool:
        """Whether anything would be done."""
        return bool(self.plan.actions or self.rules_added or self.rules_removed or self.settings)
