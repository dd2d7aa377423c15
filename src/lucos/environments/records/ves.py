"""Reads and writes the records of VEs. Writes use compare-and-swap, so no change is lost."""

from __future__ import annotations

from collections.abc import Callable
from hashlib import sha256

from lucos.actors import Calls
from lucos.actors.ports import RegistryReply
from lucos.common.errors import AlreadyExists, RegistryFailed, Stale, UnknownObject
from lucos.model import VirtualEnvironment, to_json
from lucos.registry import encoding
from lucos.registry.secrets import Secret
from lucos.registry.table import Table

VES = Table("ve/", VirtualEnvironment, secrets=(Secret.GUESTS,))


class Gone(UnknownObject):
    """The VE was removed meanwhile."""


def decode(reply: RegistryReply | None) -> tuple[tuple[VirtualEnvironment, ...], str]:
    """The VEs in a registry reply, and an error text if some could not be read."""
    return encoding.decode(reply, VES.kind)


def revision_of(ve: VirtualEnvironment | None) -> str:
    """A digest of the record. A counter would not do: agents of earlier releases would not raise it."""
    return sha256(to_json(ve)).hexdigest()[:12] if ve else "none"


async def read(calls: Calls, name: str) -> VirtualEnvironment | None:
    return await VES.get(calls, name)


async def overwrite(calls: Calls, ve: VirtualEnvironment, hint: str = "") -> None:
    """Replace the VE's record. The caller holds its lock."""

    def replaced(before: VirtualEnvironment) -> VirtualEnvironment:
        if (before.is_part or ve.is_part) and before.span != ve.span:
            raise Stale(f"another command has changed {ve.name} in all its sites", hint="repeat the command")
        return ve

    await amend(calls, ve.name, replaced, f"{ve.name}: ", hint)


async def create(calls: Calls, ve: VirtualEnvironment) -> None:
    """Create the VE's record. Raises `AlreadyExists` if its name is taken."""
    if not await VES.put(calls, ve.name, ve):
        raise AlreadyExists(f"a VE called {ve.name} exists already")


async def amend(
    calls: Calls,
    name: str,
    change: Callable[[VirtualEnvironment], VirtualEnvironment | None],
    failing: str = "",
    hint: str = "",
) -> None:
    """Replace the VE's record with the result of `change`, or delete it if that is None.

    Raises `Gone` or `RegistryFailed`. Their messages start with `failing`.
    """

    def changed(ve: VirtualEnvironment | None) -> VirtualEnvironment | None:
        if ve is None:
            raise Gone(f"{failing}the VE was removed meanwhile", hint="luc events shows when")
        return change(ve)

    try:
        await VES.update(calls, name, changed)
    except RegistryFailed as error:
        raise RegistryFailed(f"{failing}{error.message}", hint=hint) from None
