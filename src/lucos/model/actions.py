"""Actions on VMs, plans, outcomes and events."""

from __future__ import annotations

import msgspec

from lucos.model.caveats import Caveat
from lucos.model.events import UNDER_WAY, WAIT_PREFIX, EventKind
from lucos.model.ready import ready
from lucos.model.safe_strings import VmId

Detail = str | int | float | bool | None | list[str]


Amounts = tuple[tuple[str, float], ...]
"""A VM's allocation, as pairs of resource and amount."""


class Action(msgspec.Struct, frozen=True, tag=True, omit_defaults=True):
    """One step on a VM, or on a host (then `vm` is empty). `amounts` is the VM's new allocation, if any."""

    vm: VmId

    @property
    def nodes(self) -> list[str]:
        """The hosts that the action involves, the source first."""
        return [node for field in ("source", "destination", "node") if (node := getattr(self, field, ""))]


class Boot(Action, frozen=True, tag="boot"):
    node: str
    amounts: Amounts = ()


class Shutdown(Action, frozen=True, tag="shutdown"):
    """With `keeps_power`, the action fails at its timeout, and the guest runs on."""

    node: str
    keeps_power: bool | msgspec.UnsetType = msgspec.UNSET


class Kill(Action, frozen=True, tag="kill"):
    """`node` is empty for a VM without a host. With `discard`, earlier releases drop the VM's disk writes."""

    node: str
    discard: bool = False


class Pause(Action, frozen=True, tag="pause"):
    node: str


class Unpause(Action, frozen=True, tag="unpause"):
    node: str


class Suspend(Action, frozen=True, tag="suspend"):
    """Save the VM's memory on `node`, where it runs."""

    node: str


class Resume(Action, frozen=True, tag="resume"):
    """Run the VM on `node` from its memory saved on `source` (empty: on `node`)."""

    node: str
    source: str = ""
    amounts: Amounts = ()


class Migrate(Action, frozen=True, tag="migrate"):
    """`bandwidth_mibps` is what the plan reserved on the network; 0 when the plan knows none."""

    source: str
    destination: str
    amounts: Amounts = ()
    bandwidth_mibps: float = 0.0


class Allocate(Action, frozen=True, tag="allocate"):
    """Change the VM's allocation without moving it."""

    node: str
    amounts: Amounts


class BootNode(Action, frozen=True, tag="boot_node", kw_only=True):
    node: str
    vm: str = ""


class ShutdownNode(Action, frozen=True, tag="shutdown_node", kw_only=True):
    node: str
    vm: str = ""


AnyAction = (
    Boot | Shutdown | Kill | Pause | Unpause | Suspend | Resume | Migrate | Allocate | BootNode | ShutdownNode
)


class PlannedAction(msgspec.Struct, frozen=True, omit_defaults=True):
    """An action with its number, times, dependencies and reason.

    Times are seconds from the start of the plan. A plan may be carried out by time or by dependencies.
    """

    number: int
    action: AnyAction
    depends_on: tuple[int, ...] = ()
    reason: str = ""
    start_s: float = 0.0
    end_s: float = 0.0


class Plan(msgspec.Struct, frozen=True):
    """Actions ordered by their dependencies; `depends_on` refers to numbers in the same plan."""

    actions: tuple[PlannedAction, ...] = ()

    def ready(self, done: set[int], started: set[int]) -> list[PlannedAction]:
        """Actions whose dependencies are all in `done` and that are not in `started`."""
        return [a for a in self.actions if a.number not in started and all(d in done for d in a.depends_on)]

    @property
    def makespan_s(self) -> float:
        """When the last action ends."""
        return max((step.end_s for step in self.actions), default=0.0)


@ready
class Outcome(msgspec.Struct, frozen=True):
    """The result of one action on one VM.

    `downtime_ms`: how long the VM was paused.
    `image`: a checkpoint's version, `NAME@NUMBER` or `NAME@seal-ID`, or the image that was made of a disk.
    `note`: other effects on the VM. `caveat` is its code, if it has one.
    """

    vm: str
    ok: bool
    state: str = ""
    node: str = ""
    error: str = ""
    duration_s: float = 0.0
    downtime_ms: float = 0.0
    image: str = ""
    note: str = ""
    caveat: Caveat | msgspec.UnsetType = msgspec.UNSET


BY = "by"
"""The key in an event's `data` for the user who caused the event. Earlier releases forward `data` as is."""
KEEPALIVE = "keepalive"


class Event(msgspec.Struct, frozen=True):
    """Something that happened on a host.

    `time_s`: Unix time; in the simulator, virtual time.
    `kind`: such as `violation.start`. Hosts of other releases may have kinds that this one lacks.
    `subject`: the VM, host or partition.
    `data`: details. `by` is the user whose request caused it.
    """

    time_s: float
    node: str
    kind: str
    subject: str
    text: str
    data: dict[str, Detail] = {}

    @classmethod
    def keepalive(cls, time_s: float, node: str, subject: str) -> Event:
        """A progress event that only keeps a client from timing out."""
        return cls(time_s, node, EventKind.VM_PROGRESS, subject, UNDER_WAY, {KEEPALIVE: True})

    @property
    def by(self) -> str:
        """The user who caused the event; "" if LUC OS or a guest caused it."""
        return str(self.data.get(BY, ""))

    @property
    def is_wait(self) -> bool:
        """Whether the event says what an operation waits for."""
        return self.kind == EventKind.VM_PROGRESS and self.text.startswith(WAIT_PREFIX)
