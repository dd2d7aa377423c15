"""Reads and writes the records of VEs. Writes use compare-and-swap, so no change is lost."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from hashlib import sha256

from msgspec import UNSET
from msgspec.structs import replace

from lucos.actors import Calls
from lucos.actors.ports import REGISTRY, RegistryPut, RegistryReply
from lucos.common.errors import AlreadyExists, RegistryFailed, Stale, UnknownObject
from lucos.environments.waiting.queue import Occupied
from lucos.model import VirtualEnvironment, to_json
from lucos.registry import encoding
from lucos.registry.client import TIMEOUT_S, ask, in_batches
from lucos.registry.table import Owner, Secret, Table

VES = Table("ve/", VirtualEnvironment, owner=Owner.VE, secrets=(Secret.GUESTS,))
COMPARED_BYTES_MAX = 64 * 1024


class Gone(UnknownObject):
    """The VE was removed meanwhile."""


def decode(reply: RegistryReply | None) -> tuple[tuple[VirtualEnvironment, ...], str]:
    """The VEs in a registry reply, and an error text if some could not be read."""
    return encoding.decode(reply, VES.kind)


def revision_of(ve: VirtualEnvironment | None) -> str:
    """A digest of the record. A counter would not do: agents of earlier releases would not raise it."""
    if ve is None:
        return "none"
    # Hosts report slots at any time, which outdates no plan.
    vms = tuple(replace(vm, slots=UNSET) if vm.slots else vm for vm in ve.vms)
    return sha256(to_json(replace(ve, vms=vms))).hexdigest()[:12]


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
        raise name_taken(ve.name)


def check_not_midway(ve: VirtualEnvironment) -> None:
    if ve.renaming:
        raise Occupied(ve.name, f"luc rename is changing {ve.name}", hint="luc events shows its progress")
    if ve.boot_swaps:
        raise Occupied(ve.name, f"the boot disk of {min(ve.boot_swaps)} is being replaced", hint="luc events")


async def check_same_vms(calls: Calls, known: VirtualEnvironment) -> None:
    """Raise `Stale` if VMs were added, renamed or reimaged while the caller waited for the VE's lock."""
    now = await VES.get(calls, known.name)
    if now is None or not _instances(now) <= _instances(known):
        raise Stale(f"another command has changed the VMs of {known.name}", hint="repeat the command")


def _instances(ve: VirtualEnvironment) -> set[tuple[str, str, str]]:
    return {(vm.id, vm.image, vm.cloud_instance_id) for vm in ve.vms}


def name_taken(name: str) -> AlreadyExists:
    return AlreadyExists(f"a VE called {name} exists already")


async def read_namesakes(
    calls: Calls, name: str, others: Iterable[str]
) -> tuple[tuple[VirtualEnvironment, ...], str]:
    """The VEs of this name in any letter case, the `others` and few more, as `decode` returns them.

    Each other spelling begins like the lower-case name, up to its first capital.
    """
    lower = name.lower()
    capitals = [VES.key(lower[:at] + letter.upper()) for at, letter in enumerate(lower) if letter.isalpha()]
    requests = *in_batches([*map(VES.key, (lower, *others))], exact=True), *in_batches(capitals)
    replies = await calls.replies({str(at): (REGISTRY, each) for at, each in enumerate(requests)}, TIMEOUT_S)
    parts = [*map(decode, replies.values())]
    return tuple({ve.name: ve for ves, _ in parts for ve in ves}.values()), max(error for _, error in parts)


async def amend(
    calls: Calls,
    name: str,
    change: Callable[[VirtualEnvironment], VirtualEnvironment | None],
    failing: str = "",
    hint: str = "",
    *,
    created: VirtualEnvironment | None = None,
) -> None:
    """Replace the VE's record with the result of `change`, or delete it if that is None.

    Raises `Gone` or `RegistryFailed`. Their messages start with `failing`. If the record is still as the
    caller has `created` it, no read is needed.
    """

    def changed(ve: VirtualEnvironment | None) -> VirtualEnvironment | None:
        if ve is None:
            raise Gone(f"{failing}the VE was removed meanwhile", hint="luc events shows when")
        return change(ve)

    try:
        if created and len(before := to_json(created)) <= COMPARED_BYTES_MAX and (after := change(created)):
            put = partial(RegistryPut, key=VES.key(name), value=to_json(after), expected_value=before)
            if (await ask(calls, partial(put, expected_version=1))).ok:
                return
        await VES.update(calls, name, changed)
    except RegistryFailed as error:
        raise RegistryFailed(f"{failing}{error.message}", hint=hint) from None
