"""Where this site and another one disagree, and the faults that other sites report."""

from __future__ import annotations

import re
from typing import NamedTuple

from msgspec.structs import replace

from lucos.api.alerts import AlertKind
from lucos.common.plain import counted, listed, one_line
from lucos.common.site_commands import at_site
from lucos.control.agent import AgentContext
from lucos.control.federation.directory import DIRECTORY, Directory, record_name
from lucos.control.federation.summary import CONFIRMED, Fault, last_known
from lucos.environments.name_lookup import ve_of
from lucos.environments.records.spans import SPANS
from lucos.environments.records.ves import VES
from lucos.sites.health import outages_of
from lucos.sites.shared.replica import Copy
from lucos.sites.spans.records import LOSSES
from lucos.sites.unfenced import RETURNED
from lucos.sites.verdicts import issued

HOLD_S = 60.0
_DOCTOR_ON_HOST = re.compile(r"^luc doctor on \S+$")
_NAMES_SITE = re.compile(r" (--site |[\w-]+/)")
_TAKES_SITE = re.compile(r"luc (?!cluster |.* on )([\w ./-]+)")


class Reported(NamedTuple):
    """`fault` was current in `site` at `heard_s`. Its text and its fix are worded for this site."""

    site: str
    fault: Fault
    heard_s: float


async def reported_faults(agent: AgentContext) -> list[Reported]:
    """All faults in the primary site. Elsewhere, divergences and the faults of the VEs that span here.

    The faults of an unreachable site are unknown.
    """
    if (directory := await DIRECTORY.get(agent)) is None:
        return []
    sites = {CONFIRMED.key(record_name(number)): name for name, number in directory.numbers.items()}
    states = {sites[it.key]: CONFIRMED.value(it) for it in await CONFIRMED.records(agent) if it.key in sites}
    found = [Reported(site, _from(site, one), it.heard_s) for site, it in states.items() for one in it.faults]
    lost = {outage.cell for outage in await outages_of(agent)} if found else ()
    found = [it for it in found if it.site not in lost]
    if not found or directory.primary == directory.me:
        return found
    parts = {(site, span.ve.name) for span in await SPANS.values(agent) for site in span.members}
    return [it for it in found if it.fault.kind == AlertKind.DIVERGED or (it.site, _ve(it.fault)) in parts]


def _ve(fault: Fault) -> str:
    return ve_of(fault.subject.partition(" ")[0])


def _from(site: str, fault: Fault) -> Fault:
    if fault.kind == AlertKind.ROLLOUT:
        fix = fault.fix
    elif not (command := _TAKES_SITE.fullmatch(fix := _DOCTOR_ON_HOST.sub("luc doctor", fault.fix))):
        fix = f"in {site}: {fix if _NAMES_SITE.search(fix) else at_site(fix, site)}"
    elif not _NAMES_SITE.search(fix):
        fix = f"luc --site {site} {command[1]}"
    return replace(fault, text=one_line(f"{site}: {fault.text}"), fix=one_line(fix))


def _diverged(subject: str, text: str, fix: str) -> Fault:
    return Fault(AlertKind.DIVERGED.value, subject, one_line(text), fix, HOLD_S)


async def divergences(agent: AgentContext, copy: Copy | None) -> list[Fault]:
    """Raises `Unreachable`."""
    if copy is None or (directory := await DIRECTORY.get(agent)) is None:
        return []
    texts = dict(copy.troubles)
    if copy.lost:
        texts["lost"] = f"the primary site lacks {counted(len(copy.lost), 'change')} of the shared settings"
    found = [_diverged(f"settings ({about})", text, "luc site settings") for about, text in texts.items()]
    found = await _returned(agent, directory) + found
    return await _running_there(agent, directory) + await _running_here(agent, directory.me) + found


async def _returned(agent: AgentContext, directory: Directory) -> list[Fault]:
    found = []
    for record in await RETURNED.records(agent) if directory.removed else ():
        name, ves = directory.removed.get(int(RETURNED.name(record.key))), RETURNED.value(record).ves
        if name and ves != ():
            state = f"runs {listed(ves)}" if ves else "has not confirmed that its VEs are stopped"
            text = f"VMs may run twice: a removed host of {name.partition('#')[0]} is back, and {state}"
            fix = (
                f"run luc stop {ves[0] if ves else 'VE'} as root on that host; "
                f"once it is off for good: luc --site {directory.me} site settings --dismiss"
            )
            found.append(_diverged(f"removed site {name}", text, fix))
    return found


async def _running_there(agent: AgentContext, directory: Directory) -> list[Fault]:
    """The VEs that an answering site runs in spite of a verdict, as after a rejected signature."""
    verdicts, found = await issued(agent, directory), []
    states = await last_known(agent, {it.site for it in verdicts}) if verdicts else {}
    for it in verdicts:
        if not (state := states.get(it.site)) or not state.summary or state.failed_s:
            continue
        here = await VES.get(agent, it.recovery.name if it.recovery else it.ve)
        there = {vm.id for vm in state.summary.vms if vm.state == "running"}
        if here and (twice := there & {f"{it.ve}.{vm.id.partition('.')[2]}" for vm in here.on}):
            text = f"running twice, in {directory.me} and in {it.site}: {listed(sorted(twice), 5)}"
            fix = f"luc --site {it.site} stop {it.ve}; if it refuses you, as root there: luc stop {it.ve}"
            found.append(_diverged(f"{it.ve} in {it.site}", text, fix))
    return found


async def _running_here(agent: AgentContext, here: str) -> list[Fault]:
    """The parts that were started again after another site had declared them lost."""
    found = []
    for signed in await LOSSES.values(agent, f"{here}/"):
        span, part = await SPANS.get(agent, signed.loss.ve), await VES.get(agent, signed.loss.ve)
        if span and span.revision == signed.revision and part and part.on:
            text = f"{part.name} runs in {here}, which its other sites have declared lost"
            found.append(_diverged(part.name, text, f"luc --site {here} stop {part.name}"))
    return found
