"""The requests of a hand-over on the site link, and between the hosts of one cell."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

from lucos.actors import Ask, Reminder
from lucos.actors.crossing import Machine
from lucos.environments.messages import Managed
from lucos.environments.records.moves import Move
from lucos.model import VmState
from lucos.model.names import VeName
from lucos.model.safe_strings import Uuid, VmId
from lucos.model.tags import Tags
from lucos.model.ve.span import Home, Safeguard
from lucos.model.vm.slot import Slots

OFFER, TELL, IS_OPEN = "handover.offer", "handover.tell", "handover.is-open"
STANDING, SHRINK = "span.standing", "span.shrink"
CHECK = "handover.check"
"""The dry run of `OFFER`."""

_Key = Annotated[str, Meta(pattern=r"^[0-9a-f]{32}\Z")]


class Offer(msgspec.Struct, frozen=True):
    """Answered by `Accepted`. An empty `host` is any host of `site`. `overbook` is as in `Execute`.

    `backed_up`: the source makes scheduled backups of the VM. `by_user`: busy hosts take it too.
    `needs`: the safeguards that the target must provide. `home` is as in `MigrateToSite`.
    `had`: the VM's safeguards in the source, if a user will hear what the target lacks.
    `as_booted`: the VM runs with pending changes. `disk_tags`: by data disk; 0.4.0 sends none.
    `generation_id`: that of its next start, or "" for a new one.
    """

    vm: VmId
    key: _Key
    span_id: str
    revision: str
    machine: Machine
    site: str
    host: str
    cpu_pct: Annotated[float, Meta(ge=0, le=1e6)]
    disk_mib: Annotated[int, Meta(ge=0, le=2**40)]
    overbook: bool
    backed_up: bool = False
    by_user: bool = False
    needs: tuple[Safeguard, ...] = ()
    home: Home | None = None
    had: tuple[Safeguard, ...] | None = None
    stopped: bool = False
    as_booted: bool = False
    disk_tags: dict[str, Tags] = {}
    generation_id: Uuid = ""
    slots: Slots = ()

    @property
    def state(self) -> VmState:
        if self.stopped:
            return VmState.READY
        return VmState.PAUSED if self.machine.paused else VmState.RUNNING


class Accepted(msgspec.Struct, frozen=True):
    """`lacks` is a part of the offer's `had`. Release 0.4.0 does not tell."""

    host: Annotated[str, Meta(pattern=r"^[\w.-]{1,255}\Z")]
    lacks: tuple[Safeguard, ...] | None = None
    ends_backups: bool = False


class Decision(msgspec.Struct, frozen=True):
    """Answered by the reason why the VM does not run, or "". With `wait`, the target settles first."""

    vm: VmId
    key: _Key
    given: bool
    wait: bool


class Inquiry(msgspec.Struct, frozen=True):
    vm: VmId
    key: _Key


class SpanQuery(msgspec.Struct, frozen=True):
    ve: VeName
    span_id: str


class AdmitOffer(Ask[Managed], frozen=True):
    """To the target host."""

    peer: str
    offer: Offer


class ArrivalBroken(Reminder, frozen=True):
    """From this host's hypervisor: the only transfer of an arrival has ended before it was complete."""

    vm: str
    key: str
    peer: str


class SettleMove(Ask[Managed], frozen=True):
    """To the move's host. Without `wait`, the host answers as soon as a VM that has arrived runs."""

    move: Move
    wait: bool = False
