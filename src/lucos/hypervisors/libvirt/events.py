"""Translates libvirt's life-cycle events into the changes of `DomainChanged`."""

from __future__ import annotations

from collections.abc import Iterable

from lucos.actors.ports import PANIC, SWITCHED_OFF

# libvirt's numbers, stable since they are its ABI: (event, detail) -> change; detail None is any other.
_STARTED, _SUSPENDED, _RESUMED, _STOPPED, _CRASHED = 2, 3, 4, 5, 8
_CHANGES: dict[tuple[int, int | None], str] = {
    (_STARTED, 1): "incoming",
    (_STARTED, 2): "",  # from disk: "resumed" follows when it runs
    (_STARTED, None): "started",
    (_SUSPENDED, 1): "",  # stopped for the switch of a migration
    (_SUSPENDED, None): "paused",
    (_RESUMED, 1): "arrived",
    (_RESUMED, None): "resumed",
    (_STOPPED, 2): "crashed",
    (_STOPPED, 3): "left",
    (_STOPPED, 4): "suspended",
    (_STOPPED, 5): "crashed",  # its QEMU exited unexpectedly
    (_STOPPED, None): "stopped",
    (_CRASHED, None): "crashed",
}


def reason(event: int, detail: int) -> str:
    """The reason for an event (a panic, or a guest that powered off), or "" if none is worth reporting."""
    if (event, detail) in ((_CRASHED, 0), (_STOPPED, 2)):
        return PANIC
    return SWITCHED_OFF if (event, detail) == (_STOPPED, 0) else ""


class Changes:
    """Translates the events of one host's VMs. Tracks which VMs are present and which are incoming."""

    def __init__(self) -> None:
        self._present: set[str] = set()
        self._incoming: set[str] = set()

    def found(self, vms: Iterable[str], incoming: Iterable[str] = ()) -> None:
        """Reset the state to the VMs found on connecting, as events may have been missed."""
        self._present, self._incoming = set(vms), set(incoming)

    def change(self, vm: str, event: int, detail: int) -> str:
        """The change for an event, or "" if the event is internal to libvirt."""
        change = _CHANGES.get((event, detail), _CHANGES.get((event, None), ""))
        incoming, present = vm in self._incoming, vm in self._present
        if event == _STOPPED:
            self._present.discard(vm)
        elif event == _STARTED:
            self._present.add(vm)
        if change == "incoming":
            self._incoming.add(vm)
        elif incoming and event in (_RESUMED, _SUSPENDED, _STOPPED):
            self._incoming.discard(vm)
            if event == _STOPPED:
                return "migration-failed"
            # A VM that was paused when it left arrives paused.
            return "arrived"
        elif event in (_RESUMED, _SUSPENDED) and (not present or change == "arrived"):
            # A step of a start that is announced later, or of a migration that failed late.
            return ""
        return change
