"""One change of a VE or a VM, as plans and listings show it."""

from __future__ import annotations

from enum import StrEnum

import msgspec

from lucos.common.errors import Refused
from lucos.model.caveats import Caveat


class NeedsStop(Refused):
    """The change works once the VE is stopped."""


DOWNTIME = "downtime"
"""The field of the change by which a plan tells a rollout to stop the VE first."""


class When(StrEnum):
    """When a change takes effect."""

    NOW = "now"
    REBOOT = "reboot"
    FIRST_BOOT = "first-boot"


_MARKS = {When.NOW: "", When.REBOOT: "needs a reboot", When.FIRST_BOOT: "only at a VM's first boot"}


class Change(msgspec.Struct, frozen=True):
    """A setting that changes.

    `subject`: the id of a VM, or the name of the VE.
    `field`: the setting, such as `memory_mib`; `vm` for a VM that is created or removed.
    `old`: the value before, as text; empty if there was none. `new` is the value afterwards.
    `irreversible`: a later edit cannot undo the change.
    `note`: a reason or a consequence. `caveat` is its code, if it has one.
    """

    subject: str
    field: str
    old: str
    new: str
    when: When = When.NOW
    irreversible: bool = False
    note: str = ""
    caveat: Caveat | msgspec.UnsetType = msgspec.UNSET

    @property
    def values(self) -> str:
        return f"{self.old or 'none'} -> {self.new or 'none'}"

    def __str__(self) -> str:
        if self.field == "vm":
            text = f"{self.subject} is {'created' if self.new else 'removed'}: {self.new or self.old}"
        else:
            field = f"{self.field} of {self.subject}" if "." in self.subject else self.field
            text = f"{field}: {self.values}"
        marks = "; ".join(
            filter(None, (_MARKS[self.when], "cannot be undone" if self.irreversible else "", self.note))
        )
        return f"{text} ({marks})" if marks else text
