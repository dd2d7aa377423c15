"""The operations of `luc host bmc`."""

from __future__ import annotations

from contextlib import suppress

import msgspec
from msgspec.structs import replace

from lucos.api import requests
from lucos.api.answers import BmcRow
from lucos.common.errors import InputError, LucError, Refused, Unreachable
from lucos.control.components import AgentComponents
from lucos.control.context import Context, Permission
from lucos.control.power_states import POWER, PowerState
from lucos.control.queries.trackers import documents_of, member_of
from lucos.control.table import operation
from lucos.environments.name_lookup import unknown
from lucos.power.bmc.records import BMCS, REDFISH, WOL, Bmc, Probe, checked_address, same_machine
from lucos.power.bmc.switches import ask, bmc_of, log_in
from lucos.power.neighbours import neighbours

_FORCE = "--force skips this check"


def _row(bmc: Bmc, on: bool | None = None, watts: float | None = None) -> BmcRow:
    error = "the password was rejected" if bmc.rejections else ""
    return BmcRow(bmc.node, bmc.address, bmc.user, bmc.certificate, bmc.verified, error, on, watts)


async def _callers(agent: AgentComponents, bmc: Bmc) -> list[str]:
    return await neighbours(agent, bmc.node, bmc.site) or [agent.node]


async def _draft(agent: AgentComponents, node: str, address: str) -> tuple[Bmc, bool]:
    """A record without credentials, and whether the host runs."""
    address, member = checked_address(address), await member_of(agent, node)
    if not (member or await agent.roster.knows(node)):
        raise unknown("host", node, await agent.roster.hosts())
    old = await BMCS.get(agent, node) or Bmc(node, "")
    pinned = old.certificate if old.address == address else ""
    draft = Bmc(node, address, certificate=pinned, site=member.site if member else old.site, uuid=old.uuid)
    return draft, bool(member and member.present)


@operation(requests.BmcCertificate, needs=Permission.GOVERN, reads=True)
async def bmc_certificate(context: Context, request: requests.BmcCertificate) -> str:
    bmc, _ = await _draft(context.agent, request.node, request.address)
    if bmc.protocol != REDFISH:
        return ""
    presented: str = await ask(context.agent, await _callers(context.agent, bmc), bmc, "certificate")
    return "" if presented == bmc.certificate else presented


@operation(requests.SetBmc, needs=Permission.GOVERN, recorded=False, always_audited=True)
async def set_bmc(context: Context, request: requests.SetBmc) -> BmcRow:
    agent = context.agent
    bmc, runs = await _draft(agent, request.node, request.address)
    bmc = _with_credentials(bmc, request)
    if runs:
        bmc = msgspec.convert(await ask(agent, [bmc.node], bmc, "identify"), Bmc)
    elif bmc.protocol == WOL:
        raise Unreachable(f"{bmc.node} must run to report its MAC address", hint="switch it on by hand")
    found = msgspec.convert(await log_in(agent, bmc, "probe", await _callers(agent, bmc)), Probe)
    bmc = replace(bmc, system=found.bmc.system, dialect=found.bmc.dialect)
    if runs and found.on is False:
        raise Refused(
            f"{bmc.address} is not the BMC of {bmc.node}: its machine is off", hint="check the address"
        )
    try:
        bmc = replace(bmc, verified=await _verify(agent, bmc, found.uuid))
    except Refused as error:
        if not request.force:
            raise Refused(error.message, hint=f"{error.hint}; {_FORCE}") from None
    await BMCS.update(agent, bmc.node, lambda _: bmc)
    return await _row_with_watts(agent, bmc, found.on)


def _with_credentials(bmc: Bmc, request: requests.SetBmc) -> Bmc:
    user, password = request.user, request.password
    if bmc.protocol == WOL and (user or password):
        raise InputError("Wake-on-LAN has no user or password", hint="leave them out")
    if bmc.protocol != WOL and not (user and password):
        raise InputError(f"{bmc} needs a user and a password", hint="add --user NAME")
    if not (user + password).isprintable():
        raise InputError("the user or the password has a control character", hint="give one line of text")
    if request.fingerprint and bmc.protocol != REDFISH:
        raise InputError("only Redfish has a certificate", hint="leave out --fingerprint")
    pinned = request.fingerprint.replace(":", "").lower() or bmc.certificate
    return replace(bmc, user=user, password=password, certificate=pinned)


async def _verify(agent: AgentComponents, bmc: Bmc, reported_uuid: str) -> bool:
    """Whether the switch is known to be this host's. Raises `Refused` on evidence against that."""
    for other in await BMCS.values(agent):
        if other.node != bmc.node and (other.site, other.target) == (bmc.site, bmc.target):
            raise Refused(f"{bmc.address} is already the BMC of {other.node}", hint="check the address")
    if bmc.protocol == WOL:
        await ask(agent, [bmc.node], bmc, "arm")
        return True
    if (same := same_machine(bmc.uuid, reported_uuid)) is False:
        raise Refused(
            f"{bmc.address} is not the BMC of {bmc.node}: "
            f"it reports the UUID {reported_uuid}, and {bmc.node} has {bmc.uuid}",
            hint="check the address",
        )
    return bool(same)


async def _row_with_watts(agent: AgentComponents, bmc: Bmc, on: bool | None) -> BmcRow:
    with suppress(LucError):  # some BMCs need a licence for their meter
        return _row(bmc, on, await log_in(agent, bmc, "watts", await _callers(agent, bmc)))
    return _row(bmc, on)


@operation(requests.CheckBmc, needs=Permission.GOVERN, recorded=False)
async def check_bmc(context: Context, request: requests.CheckBmc) -> BmcRow:
    agent = context.agent
    bmc = await bmc_of(agent, request.node)
    on = await log_in(agent, bmc, "is_on", await _callers(agent, bmc))
    return await _row_with_watts(agent, await bmc_of(agent, request.node), on)


@operation(requests.Bmcs, needs=Permission.GOVERN, reads=True)
async def list_bmcs(context: Context, _request: requests.Bmcs) -> list[BmcRow]:
    return [_row(bmc) for bmc in await documents_of(context.agent, BMCS)]


@operation(requests.RemoveBmc, needs=Permission.GOVERN, always_audited=True)
async def remove_bmc(context: Context, request: requests.RemoveBmc) -> None:
    node = (await bmc_of(context.agent, request.node)).node
    if (power := await POWER.get(context.agent, node)) and power.state is not PowerState.ON:
        raise Refused(f"{node} needs its BMC to wake", hint=f"run luc host power on {node} first")
    await BMCS.delete(context.agent, node)
