"""The life cycles as tables: (state, event) -> state. Diagrams in docs/ are generated from them.

A VM has BtrPlace's states, and `paused`. A VE follows the vjob of the context-switch paper (VTDC 2010): a
paused VE keeps its hosts, a suspended (`sleeping`) one holds none.
"""

from __future__ import annotations

from enum import StrEnum
from typing import TypeVar

from lucos.common.errors import Refused

S = TypeVar("S", bound=StrEnum)


class VmState(StrEnum):
    READY = "ready"
    RUNNING = "running"
    PAUSED = "paused"
    SLEEPING = "sleeping"
    KILLED = "killed"


HOLDING = (VmState.RUNNING, VmState.PAUSED)
"""The states in which a VM holds resources of its host."""


class VeState(StrEnum):
    WAITING = "waiting"
    RUNNING = "running"
    PAUSED = "paused"
    SLEEPING = "sleeping"
    RESTORING = "restoring"
    STOPPED = "stopped"
    TERMINATED = "terminated"


class VolumeState(StrEnum):
    """Where the newest data of a volume is. docs/explanation/volumes.md describes each state."""

    STORED = "stored"
    OPEN = "open"
    CLOSED = "closed"
    LOST = "lost"
    UNTRACKED = "untracked"
    STRANDED = "stranded"
    ASIDE = "aside"
    DELETED = "deleted"


class Restart(StrEnum):
    """When a VM restarts automatically: never, after a failure, or also after its guest powered off."""

    NEVER = "never"
    ON_FAILURE = "on-failure"
    ALWAYS = "always"


class RestartFrom(StrEnum):
    """Which disk a VM restarts with after a failure: its own, or a new copy of its image.

    If the host was lost, its own disk is the last version in the store, usually the newest checkpoint.
    """

    CHECKPOINT = "checkpoint"
    IMAGE = "image"


VM_LIFE: dict[tuple[VmState, str], VmState] = {
    (VmState.READY, "boot"): VmState.RUNNING,
    (VmState.RUNNING, "migrate"): VmState.RUNNING,
    (VmState.RUNNING, "pause"): VmState.PAUSED,
    (VmState.PAUSED, "unpause"): VmState.RUNNING,
    (VmState.RUNNING, "suspend"): VmState.SLEEPING,
    (VmState.PAUSED, "suspend"): VmState.SLEEPING,
    (VmState.SLEEPING, "resume"): VmState.RUNNING,
    (VmState.RUNNING, "shutdown"): VmState.READY,
    (VmState.READY, "kill"): VmState.KILLED,
    (VmState.RUNNING, "kill"): VmState.KILLED,
    (VmState.PAUSED, "kill"): VmState.KILLED,
    (VmState.SLEEPING, "kill"): VmState.KILLED,
}

VE_LIFE: dict[tuple[VeState, str], VeState] = {
    (VeState.WAITING, "run"): VeState.RUNNING,
    (VeState.RUNNING, "pause"): VeState.PAUSED,
    (VeState.PAUSED, "unpause"): VeState.RUNNING,
    (VeState.RUNNING, "suspend"): VeState.SLEEPING,
    (VeState.SLEEPING, "resume"): VeState.RUNNING,
    (VeState.WAITING, "restore"): VeState.RESTORING,
    (VeState.RUNNING, "restore"): VeState.RESTORING,
    (VeState.PAUSED, "restore"): VeState.RESTORING,
    (VeState.SLEEPING, "restore"): VeState.RESTORING,
    (VeState.RESTORING, "restore"): VeState.RESTORING,
    (VeState.RESTORING, "begin"): VeState.WAITING,
    (VeState.WAITING, "stop"): VeState.STOPPED,
    (VeState.RUNNING, "stop"): VeState.STOPPED,
    (VeState.PAUSED, "stop"): VeState.STOPPED,
    (VeState.SLEEPING, "stop"): VeState.STOPPED,
    (VeState.RESTORING, "stop"): VeState.STOPPED,
    (VeState.STOPPED, "start"): VeState.RUNNING,
    (VeState.STOPPED, "restore"): VeState.RESTORING,
    (VeState.WAITING, "remove"): VeState.TERMINATED,
    (VeState.RUNNING, "remove"): VeState.TERMINATED,
    (VeState.PAUSED, "remove"): VeState.TERMINATED,
    (VeState.SLEEPING, "remove"): VeState.TERMINATED,
    (VeState.RESTORING, "remove"): VeState.TERMINATED,
    (VeState.STOPPED, "remove"): VeState.TERMINATED,
}

VOLUME_LIFE: dict[tuple[VolumeState, str], VolumeState] = {
    (VolumeState.STORED, "open"): VolumeState.OPEN,
    (VolumeState.OPEN, "open"): VolumeState.OPEN,
    (VolumeState.CLOSED, "open"): VolumeState.OPEN,
    (VolumeState.LOST, "open"): VolumeState.OPEN,
    (VolumeState.UNTRACKED, "open"): VolumeState.OPEN,
    (VolumeState.OPEN, "close"): VolumeState.CLOSED,
    (VolumeState.OPEN, "store"): VolumeState.STORED,
    (VolumeState.CLOSED, "store"): VolumeState.STORED,
    (VolumeState.STORED, "lose"): VolumeState.LOST,
    (VolumeState.OPEN, "lose"): VolumeState.LOST,
    (VolumeState.CLOSED, "lose"): VolumeState.LOST,
    (VolumeState.OPEN, "untrack"): VolumeState.UNTRACKED,
    (VolumeState.CLOSED, "untrack"): VolumeState.UNTRACKED,
    (VolumeState.STORED, "revert"): VolumeState.STORED,
    (VolumeState.OPEN, "revert"): VolumeState.STORED,
    (VolumeState.CLOSED, "revert"): VolumeState.STORED,
    (VolumeState.LOST, "revert"): VolumeState.STORED,
    (VolumeState.UNTRACKED, "revert"): VolumeState.STORED,
    (VolumeState.OPEN, "set aside"): VolumeState.STRANDED,
    (VolumeState.CLOSED, "set aside"): VolumeState.STRANDED,
    (VolumeState.STORED, "set aside"): VolumeState.ASIDE,
    (VolumeState.LOST, "set aside"): VolumeState.ASIDE,
    (VolumeState.UNTRACKED, "set aside"): VolumeState.ASIDE,
    (VolumeState.STRANDED, "close"): VolumeState.ASIDE,
    (VolumeState.STRANDED, "store"): VolumeState.ASIDE,
    (VolumeState.STRANDED, "lose"): VolumeState.ASIDE,
    (VolumeState.ASIDE, "store"): VolumeState.ASIDE,
    (VolumeState.ASIDE, "lose"): VolumeState.ASIDE,
    (VolumeState.ASIDE, "recover"): VolumeState.STORED,
    (VolumeState.STRANDED, "delete"): VolumeState.DELETED,
    (VolumeState.ASIDE, "delete"): VolumeState.DELETED,
    (VolumeState.DELETED, "delete"): VolumeState.DELETED,
}


def after_volume_event(state: VolumeState, event: str) -> VolumeState:
    """The volume's next state; raises `Refused` naming the events its state allows."""
    return _step(VOLUME_LIFE, state, event, "volume")


def after_vm_event(state: VmState, event: str) -> VmState:
    """The VM's next state; raises `Refused` naming the events its state allows."""
    return _step(VM_LIFE, state, event, "VM")


def after_ve_event(state: VeState, event: str) -> VeState:
    """The VE's next state; raises `Refused` naming the events its state allows."""
    return _step(VE_LIFE, state, event, "VE")


def _step(table: dict[tuple[S, str], S], state: S, event: str, what: str) -> S:
    try:
        return table[state, event]
    except KeyError:
        allowed = ", ".join(e for s, e in table if s == state) or "nothing"
        raise Refused(f"a {what} that is {state} cannot {event}", hint=f"it can: {allowed}") from None


def mermaid(table: dict[tuple[S, str], S]) -> str:
    """The table as a Mermaid state diagram."""
    lines = ["stateDiagram-v2"]
    lines += [f"    {start} --> {end}: {event}" for (start, event), end in table.items()]
    return "\n".join(lines) + "\n"
