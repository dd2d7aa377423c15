"""A site's copy of a rollout's VE. A comment in the VE's file ties it to the rollout, also in backups."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from lucos.common.plain import listed
from lucos.control.components import AgentComponents
from lucos.control.federation.directory import Directory
from lucos.environments.records.ves import VES
from lucos.environments.vefile.each_site import Template
from lucos.model.ve.update import MANAGED
from lucos.model.vefile import VeFile
from lucos.sites.copies.pins import Pin
from lucos.sites.names.memory import recall
from lucos.sites.rollouts.decision import Copy
from lucos.sites.rollouts.records import ROLLOUT_REPORTS, Report, digest_of
from lucos.sites.trials.records import TRIALS


def _mark(rollout_id: str, site: str) -> str:
    return f"{MANAGED} {rollout_id} in {site} "


def file_for(template: Template, rollout_id: str, site: str, pins: Mapping[str, Pin]) -> VeFile:
    """Its text changes with anything that the site gets. The comment makes up for the line `each_site`."""
    file = template.render(site, {image: pin.image for image, pin in pins.items()})
    rest = digest_of(msgspec.json.encode((file.files, file.rules_for_all)).decode())[:12]
    return replace(file, text=f"{_mark(rollout_id, site)}({rest})\n{file.text}")


def replacement_of(directory: Directory, site: str) -> tuple[int, ...]:
    """The number of the site's cell, if that replaces a lost one."""
    return (*directory.numbers_of(site)[1:][-1:],)


async def read_copy(agent: AgentComponents, name: str, rollout_id: str) -> Copy:
    site, report = agent.sites.name, await ROLLOUT_REPORTS.get(agent, rollout_id) or Report()
    trial = await TRIALS.get(agent, name)
    while True:  # a trial that starts or ends between the reads would make the VE seem settled
        ve, before, trial = await VES.get(agent, name), trial, await TRIALS.get(agent, name)
        if trial == before:
            break
    if ve:
        return Copy(site, ve.source, _mark(rollout_id, site) not in ve.source, "", trial, report)
    gone = await _whereabouts(agent, name, _mark(rollout_id, site)) if report.revision else ""
    return Copy(site, None, False, gone, trial, report, replacement_of(agent.sites.directory, site))


async def _whereabouts(agent: AgentComponents, name: str, mark: str) -> str:
    """A new VE would be a twin of one that lives on, with the same addresses."""
    if (place := await recall(agent, [name.lower()])) and place.migrated and not place.removed:
        others = [site for site in place.sites if site != agent.sites.name]
        return f"its VE has migrated to {listed(others)}, and takes part again when it returns"
    if renamed := [ve.name for ve in await VES.values(agent) if mark in ve.source]:
        return f"its VE is called {renamed[0]} now, and takes part again under the name {name}"
    return ""
