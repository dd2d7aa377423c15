"""Messages of Snooze: group leader (GL), group managers (GM), local controllers (LC, on every host)."""

from __future__ import annotations

import msgspec

from lucos.actors import Message
from lucos.model import Resources
from lucos.resources.messages import Snapshot
from lucos.resources.repair_problem import holding
from lucos.resources.schedulers.election import Claim


class Charge(msgspec.Struct, frozen=True):
    """The load and capacity of one host, or of a group of `nodes`.

    For one host, also how many VMs it holds or expects, and whether it is awake.
    """

    load: Resources = Resources()
    capacity: Resources = Resources()
    nodes: int = 1
    vms: int = 0
    awake: bool = True

    @property
    def share(self) -> float:
        """The utilisation of the most loaded resource, as a share of its capacity."""
        cpu = self.load.cpu_pct / self.capacity.cpu_pct if self.capacity.cpu_pct else 0.0
        memory = self.load.memory_mib / self.capacity.memory_mib if self.capacity.memory_mib else 0.0
        return max(cpu, memory)


def charge_of(snapshot: Snapshot) -> Charge:
    """The `Charge` of one host, including its reservations for incoming VMs."""
    load = holding(snapshot.instances) + snapshot.reserved
    vms = len(snapshot.vms) + len(snapshot.incoming)
    return Charge(load, snapshot.node.capacity, 1, vms, snapshot.node.online)


# --- GL and GM -----------------------------------------------------------------------------------------


class Appoint(Message, frozen=True):
    """GL to a host: manage a group, whose orders carry `partition`."""

    claim: Claim
    partition: str


class Dismiss(Message, frozen=True):
    """GL to GM: there are too many groups; disband yours."""


class LeaderBeat(Message, frozen=True):
    """GL to GM, answered by `ManagerBeat`. `heirs` lead next, in this order."""

    claim: Claim
    heirs: tuple[str, ...]


class ManagerBeat(Message, frozen=True):
    """GM to GL: the load of its group."""

    charge: Charge


class NoManager(Message, frozen=True):
    """Answer to a message for a GM: the sender is not a GM."""


# --- LC and GL ------------------------------------------------------------------------------------------


class AskManager(Message, frozen=True):
    """LC to GL: which group should I join? `silent` is a GM that did not answer.

    `tried` are the GMs that could not empty this draining host, the latest last.
    """

    silent: str = ""
    tried: tuple[str, ...] = ()


class Assigned(Message, frozen=True):
    """GL to LC: join the group of `manager`."""

    manager: str


# --- LC and GM ------------------------------------------------------------------------------------------


class Join(Message, frozen=True):
    """LC to GM; answered by `Welcome`, or `NoManager`."""

    charge: Charge


class Welcome(Message, frozen=True):
    partition: str


class GroupBeat(Message, frozen=True):
    """GM to LC, answered by `NodeBeat`, or `Elsewhere`."""

    partition: str


class NodeBeat(Message, frozen=True):
    charge: Charge


class Elsewhere(Message, frozen=True):
    """LC to GM: it is in another group."""


class Help(Message, frozen=True):
    """LC to GM: this host is in violation. A busy GM ignores it, so the LC repeats it."""

    reason: str


class Disband(Message, frozen=True):
    """GM to LC: the group has ended; ask the GL for another."""

    partition: str
