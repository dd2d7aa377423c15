"""Assigns a network to each batch job that has a [network], when the job is submitted."""

from __future__ import annotations

from msgspec.structs import replace

from lucos.actors import Message
from lucos.common.errors import ErrorKind, LucError, Refused
from lucos.environments.addresses.subnet_pool import read_pool
from lucos.environments.addresses.ve_networks import give_addresses
from lucos.environments.context import TrackerContext
from lucos.model import VirtualEnvironment, Vjob


class AddressVjobs(Message, frozen=True):
    """Answered by `VjobsAddressed`."""

    call_id: int
    vjobs: tuple[Vjob, ...]


class VjobsAddressed(Message, frozen=True):
    call_id: int
    vjobs: tuple[Vjob, ...] = ()
    error: str = ""
    kind: ErrorKind = ErrorKind.NONE
    hint: str = ""


async def address_vjobs(ctx: TrackerContext, request: AddressVjobs, sender: str) -> None:
    try:
        survey, vjobs = await ctx.poll(), []
        pool = await read_pool(ctx, survey.ves)
        for vjob in request.vjobs:
            if vjob.network and vjob.network.uplink and vjob.network.subnet:
                why = "jobs with an uplink cannot share a subnet"
                raise Refused(f"{vjob.name} has an uplink and a subnet: {why}", hint="leave subnet out")
            ve = await give_addresses(
                ctx, survey, VirtualEnvironment(vjob.name, vjob.vms, network=vjob.network), pool
            )
            vjobs.append(replace(vjob, vms=ve.vms, network=ve.network))
        answer = VjobsAddressed(request.call_id, tuple(vjobs))
    except LucError as error:
        answer = VjobsAddressed(request.call_id, (), error.message, error.kind, error.hint)
    ctx.world.send(sender, answer)
