"""The VEs on record: read, changed and written back by compare-and-swap, so that no change is lost."""

from __future__ import annotations

from collections.abc import Callable

from lucos.actors import Calls
from lucos.actors.ports import RegistryReply
from lucos.errors import AlreadyExists, RegistryFailed, UnknownObject
from lucos.model import VirtualEnvironment
from lucos.resources import records

PREFIX = "ve/"


class Gone(UnknownObject):
    """There is no such VE any more."""


def decode(reply: RegistryReply | None) -> tuple[tuple[VirtualEnvironment, ...], str]:
    """The VEs of a registry's answer, and why not all of them."""
    return records.decode(reply, VirtualEnvironment)


async def overwrite(calls: Calls, ve: VirtualEnvironment, hint: str = "") -> None:
    """Replace the VE's record. The caller holds its lock."""
    await amend(calls, ve.name, lambda _: ve, f"{ve.name}: ", hint)


async def create(calls: Calls, ve: VirtualEnvironment) -> None:
    """Put a VE on record. Raises `AlreadyExists` when its name is taken."""
    if not await records.put(calls, PREFIX + ve.name, ve):
        raise AlreadyExists(f"a VE called {ve.name} exists already")


async def amend(
    calls: Calls,
    name: str,
    change: Callable[[VirtualEnvironment], VirtualEnvironment | None],
    failing: str = "",
    hint: str = "",
) -> None:
    """Write what `change` makes of the VE's record, or delete it when that is None.

    Raises `Gone`, or `RegistryFailed`, which begins with `failing`: what that means.
    """

    def changed(ve: VirtualEnvironment | None) -> VirtualEnvironment | None:
        if ve is None:
            raise Gone(f"{failing}the VE was removed meanwhile", hint="luc events shows when")
        return change(ve)

    try:
        await records.amended(calls, PREFIX + name, VirtualEnvironment, changed)
    except RegistryFailed as error:
        raise RegistryFailed(f"{failing}{error.message}", hint=hint) from None
