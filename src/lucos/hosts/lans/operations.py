"""The operations of `luc lan`."""

from __future__ import annotations

import re
import secrets
from collections.abc import Iterator, Sequence
from functools import partial

import msgspec
from msgspec.structs import replace

from lucos.api import requests
from lucos.api.requests.nodes import LanHost, LanRow
from lucos.common.errors import AlreadyExists, InputError, Refused
from lucos.common.plain import listed
from lucos.control.calls import call_each
from lucos.control.context import Context, Permission
from lucos.control.power_states import sleeping_hosts
from lucos.control.queries.trackers import documents_of
from lucos.control.table import operation
from lucos.environments.name_lookup import unknown
from lucos.environments.records.ves import VES
from lucos.hosts.lans.hosts import Host, all_hosts, trunks_of
from lucos.hosts.lans.records import LAN_SYNC, LANS, EndLanTrial, Lan, LanTried, TryLan
from lucos.model import VirtualEnvironment
from lucos.model.safe_strings import INTERFACE, LanName
from lucos.model.vm.lan_filter import VLAN_MAX, vlan_ids

LANS_MAX = 256
_TRIAL_S, _END_S = 60.0, 20.0


@operation(requests.Lans, needs=Permission.LOOK)
async def lans(context: Context, request: requests.Lans) -> list[LanRow]:
    agent = context.agent
    records = {lan.name: lan for lan in await documents_of(agent, LANS)}
    hosts, ves = await all_hosts(agent), await documents_of(agent, VES)
    asleep = await sleeping_hosts(agent)
    hosts = [host for host in hosts if host.name not in asleep]
    names = {*records, *(lan for host in hosts if host.lans for lan in host.lans.local | host.lans.devices)}
    if request.name and request.name not in names:
        raise unknown("LAN", request.name, sorted(names))

    def row(name: str) -> LanRow:
        lan = records.get(name, Lan(name, ""))
        states = tuple(_states(lan, hosts))
        return LanRow(name, lan.interface, lan.vlan, lan.site, name in records, states, _vms_on(name, ves))

    return [row(name) for name in sorted(names) if request.name in ("", name)]


def _states(lan: Lan, hosts: Sequence[Host]) -> Iterator[LanHost]:
    for host, site, has in hosts:
        wanted = lan.device(host, lan.site if site is None else site)
        if has is None:
            yield from [LanHost(host, wanted, "unreachable")] if wanted else ()
            continue
        wanted, actual = has.local.get(lan.name, wanted), has.devices.get(lan.name, "")
        if wanted or actual:
            problem = has.problems.get(lan.name, "")
            row = LanHost(host, wanted or actual, "ready", problem, lan.name in has.local)
            yield row if wanted == actual else replace(row, state="failed" if problem else "pending")


def _vms_on(lan: str, ves: Sequence[VirtualEnvironment]) -> tuple[str, ...]:
    return tuple(sorted(vm.id for ve in ves for vm in ve.vms if lan in vm.lan_names))


@operation(requests.AddLan, needs=Permission.GOVERN)
async def add_lan(context: Context, request: requests.AddLan) -> LanRow:
    agent, lan = context.agent, _requested(request)
    if record := await LANS.record(agent, lan.name):
        lan = _merged(LANS.value(record), lan)
    elif not (lan.interface or any(lan.hosts.values())):
        raise InputError(f"the LAN {lan.name} needs an interface", hint="add --interface eth1")
    elif len(await LANS.records(agent)) >= LANS_MAX:
        raise Refused(f"a cluster has at most {LANS_MAX} LANs", hint="luc lan rm removes one")
    everywhere = await all_hosts(agent)
    if lan.site and lan.site not in (sites := {host.site for host in everywhere if host.site}):
        hint = f"the hosts here are in: {listed(sorted(sites), 8) or 'no site'}; "
        hint += "for an autonomous site, put --site before lan"
        raise InputError(f"no host is in the site {lan.site!r}", hint=hint)
    hosts = [host for host in everywhere if not lan.site or host.site in (None, lan.site)]
    for name in sorted(request.hosts.keys() - {host.name for host in hosts}):
        raise unknown(f"host in {lan.site}" if lan.site else "host", name, [host.name for host in hosts])
    if not any(host.lans and lan.device(host.name, lan.site) for host in hosts):
        raise Refused(f"no host that would have {lan.name} answers", hint="luc host ls shows the hosts")
    _check_trunks(lan, hosts, await documents_of(agent, VES))
    await _change(context, lan.name, lan, record.version if record else 0, hosts)
    return (await lans(context, requests.Lans(lan.name)))[0]


def _requested(request: requests.AddLan) -> Lan:
    try:
        msgspec.convert(request.name, LanName)
    except msgspec.ValidationError:
        hint = "a name has 1 to 10 of a-z, digits and -, and begins with a letter"
        raise InputError(f"{request.name!r} cannot be the name of a LAN", hint=hint) from None
    if not 0 <= request.vlan <= VLAN_MAX:
        raise InputError(f"{request.vlan} is no VLAN id", hint=f"VLAN ids are 1 to {VLAN_MAX}")
    for name in filter(None, (request.interface, *request.hosts.values())):
        if not re.fullmatch(INTERFACE, name) or name.startswith("luc"):
            hint = "name a NIC, bond or bridge of the hosts, such as eth1; ip link lists them"
            raise InputError(f"{name!r} cannot be the interface of a LAN", hint=hint)
    return Lan(request.name, request.interface, request.vlan, request.site, request.hosts)


def _merged(known: Lan, given: Lan) -> Lan:
    """An existing LAN takes new interfaces of single hosts."""
    for field in ("interface", "vlan", "site"):
        if (value := getattr(given, field)) and value != (had := getattr(known, field)):
            hint = f"--interface HOST=NAME changes one host; luc lan rm {known.name} removes the LAN"
            raise AlreadyExists(f"the LAN {known.name} exists, with {field} {had or 'none'}", hint=hint)
    return replace(known, hosts=known.hosts | given.hosts)


def _check_trunks(lan: Lan, hosts: Sequence[Host], ves: Sequence[VirtualEnvironment]) -> None:
    """A VLAN interface takes its frames away from a trunk on its parent."""
    for vm, other, vlans in sorted(trunks_of(*ves)):
        carried = {*map(str, vlan_ids(vlans))}
        for host in hosts:
            parent, _, vlan = lan.device(host.name, lan.site).rpartition(".")
            if vlan in carried and host.lans and host.lans.devices.get(other) == parent:
                hint = f"take {vlan} out of its vlans, add the LAN, and give the VM a NIC there"
                raise Refused(f"{lan.name} would take VLAN {vlan} away from the trunk of {vm}", hint=hint)


@operation(requests.RemoveLan, needs=Permission.GOVERN)
async def remove_lan(context: Context, request: requests.RemoveLan) -> None:
    agent, name = context.agent, request.name
    if not name:
        raise InputError("the name of the LAN is missing", hint="luc lan ls lists the LANs")
    (row,) = await lans(context, requests.Lans(name))
    if (record := await LANS.record(agent, name)) is None:
        hint = "take it out of [network] in /etc/luc/agent.toml there, and restart luc-agent"
        raise Refused(f"{name} is configured on {listed([it.host for it in row.hosts], 3)}", hint=hint)
    if row.vms:
        hint = "luc set VM --nic N,lan=OTHER moves a NIC to another LAN"
        raise Refused(f"the LAN {name} is used by {listed(row.vms, 3)}", hint=hint)
    concerned = {each.host for each in row.hosts}
    hosts = [host for host in await all_hosts(agent) if host.name in concerned]
    await _change(context, name, None, record.version, hosts)


async def _change(context: Context, name: str, lan: Lan | None, version: int, hosts: Sequence[Host]) -> None:
    """One host tries first, so that a harmful change does not cut off a quorum."""
    agent, trial = context.agent, secrets.token_hex(8)
    local = [host.name for host in hosts if host.lans and name in host.lans.local]
    changing = [
        host
        for host, _, has in hosts
        if has
        and host not in local
        and has.devices.get(name, "") != (lan.device(host, lan.site) if lan else "")
    ]
    request = partial(TryLan, trial=trial, name=name, lan=lan)
    silence = LanTried(0, error="it did not answer during the trial, and rolls back by itself")
    try:
        for wave in (changing[:1], changing[1:]):
            answers = dict.fromkeys(wave, silence) | await call_each(agent, wave, LAN_SYNC, request, _TRIAL_S)
            if failed := {host: answer for host, answer in answers.items() if answer.error}:
                host, first = next(iter(failed.items()))
                others = f" (also failed: {listed([*failed][1:], 5)})" if len(failed) > 1 else ""
                way = f"--interface {host}=NAME names another interface for that host" if lan else ""
                why = f"{host}: {first.error}{others}; no host keeps the change"
                raise Refused(why, hint="; ".join(filter(None, (first.hint, way))))
        if not await LANS.put(agent, name, lan, version):
            raise Refused(f"the LAN {name} has changed meanwhile", hint="repeat the command")
    finally:
        await call_each(agent, changing, LAN_SYNC, partial(EndLanTrial, trial=trial), _END_S)
    if local:
        await context.warn(name, f"agent.toml still defines {name} on {listed(local, 3)}")
    if absent := [host.name for host in hosts if not host.lans]:
        await context.warn(name, f"no answer from {listed(absent, 3)}: hosts follow when they return")
