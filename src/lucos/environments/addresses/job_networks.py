"""Assigns a network to each batch job that has a [network], when the job is submitted."""

from __future__ import annotations

from msgspec.structs import replace

from lucos.actors import Ask, Fallible
from lucos.common.errors import LucError, Refused
from lucos.environments.addresses.subnet_pool import read_pool
from lucos.environments.addresses.ve_networks import give_addresses
from lucos.environments.context import TrackerContext
from lucos.model import VirtualEnvironment, Vjob


class AddressVjobs(Ask["VjobsAddressed"], frozen=True):
    vjobs: tuple[Vjob, ...]


class VjobsAddressed(Fallible, frozen=True):
    vjobs: tuple[Vjob, ...] = ()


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
        answer = VjobsAddressed.of_error(request.call_id, error)
    ctx.world.send(sender, answer)
