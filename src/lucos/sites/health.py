"""Unreachable sites and standby copies, for `luc doctor` and alerts."""

from __future__ import annotations

from lucos.api.answers import Finding, Status
from lucos.common.clock import unix_s
from lucos.common.errors import Unreachable
from lucos.common.plain import counted, lasted, listed
from lucos.control.agent import AgentContext
from lucos.control.federation.directory import DIRECTORY, record_name
from lucos.control.federation.link import LINK_OFFSET, RELAY_LOST, UNKNOWN_THERE
from lucos.control.federation.summary import CONFIRMED, OUTAGES, Outage
from lucos.environments.name_lookup import ve_of
from lucos.environments.records.checkpoints import CHECKPOINTS
from lucos.environments.records.moves import MOVES
from lucos.environments.records.spans import SPANS
from lucos.environments.records.ves import VES
from lucos.sites.copies.lag import lags_of
from lucos.sites.replacement.fence import FENCED
from lucos.sites.split.record import SPLIT

SHOWN_MAX = 10
ISOLATION_SITES_MIN = 3
CHOICE = (
    "luc cluster join --site NAME --autonomous makes a site that works alone; failover stays in that site"
)


async def outages_of(agent: AgentContext) -> list[Outage]:
    """Raises `Unreachable`."""
    records = await OUTAGES.records(agent)
    if not records or (copy := await DIRECTORY.get(agent)) is None:
        return []
    current = {*map(record_name, copy.numbers.values())}
    return [OUTAGES.value(record) for record in records if OUTAGES.name(record.key) in current]


async def lost_together(agent: AgentContext, outages: list[Outage]) -> set[str]:
    """The sites lost since any site has last answered, if so many that this site seems cut off itself."""
    if len(outages) < ISOLATION_SITES_MIN:
        return set()
    heard_s = max((each.heard_s for each in await CONFIRMED.values(agent)), default=0.0)
    lost = {outage.cell for outage in outages if outage.failed_s >= heard_s}
    return lost if len(lost) >= ISOLATION_SITES_MIN else set()


async def examine_sites(agent: AgentContext) -> list[Finding]:
    def finding(status: Status, text: str, fix: str = "") -> Finding:
        return Finding(agent.node, "sites", status, text, fix)

    found = []
    if len(sharing := sorted({m.site for m in agent.members() if m.site and not m.witness})) > 1:
        text = f"{listed(sharing, 5)} share a registry: VMs fail over between them, but a cut can stop a site"
        found += [finding(Status.OK, text), finding(Status.OK, CHOICE)]
    try:
        if (copy := await DIRECTORY.get(agent)) is None:
            return found
        if await FENCED.record(agent):
            fix = "save the data that the new server lacks, then run luc cluster leave"
            return [finding(Status.WARNING, f"another server has replaced {copy.me}", fix)]
        outages, lags = await outages_of(agent), await lags_of(agent, await VES.values(agent))
        moves, departed = await MOVES.values(agent), await _departed_ves(agent)
        if (split := await SPLIT.get(agent)) and not split.phase.ended:
            text = f"the split of {split.site} is under way"
            found.append(finding(Status.WARNING, text, f"luc site split {split.site} shows its progress"))
    except Unreachable:  # the check of the registry reports this
        return found
    for lag in sorted(lags, key=lambda lag: (not lag.fix, -(lag.lag_s or 0.0)))[:SHOWN_MAX]:
        found.append(finding(Status.WARNING if lag.fix else Status.OK, f"{lag.ve}: {lag.text}", lag.fix))
    port = agent.config.agent.transport_port + LINK_OFFSET
    for cell, since_s, error in ((one.cell, one.failed_s, one.error) for one in outages[:SHOWN_MAX]):
        text = f"the site {cell} has been unreachable for {lasted(unix_s() - since_s)}: {error}"
        if cell == copy.primary:
            text += "; shared settings cannot change"
        fix = (
            f"check the uplinks and port {port}/tcp; if {cell} is permanently lost: "
            f"luc site recover {cell} starts its standby copies, luc site replace {cell} adds a new server, "
            f"luc site rm {cell} gives it up"
        )
        if RELAY_LOST in error:
            fix = f"check this site's uplink, the relay's host and its port {port}/tcp; do not recover {cell}"
        if error.endswith(UNKNOWN_THERE):
            fix = (
                f"{cell} learns of new sites from its primary; if that is lost: luc site promote in {cell}. "
                f"If {cell} is the primary: luc cluster invite there, and here "
                f"luc cluster join ADDRESS TOKEN --site {copy.me} --autonomous"
            )
        found.append(finding(Status.WARNING, text, fix))
    for name in departed[:SHOWN_MAX]:
        fix = f"they follow when its sites answer; luc ve drop-site {name} {copy.me} deletes them"
        found.append(finding(Status.WARNING, f"{name} has left this site, but its checkpoints have not", fix))
    for move in moves[:SHOWN_MAX]:
        text = f"the migration of {move.vm} {'from' if move.incoming else 'to'} {move.peer} waits for"
        if move.host not in agent.present():
            fix = f"start {move.host}; if it is off permanently: luc host rm {move.host}"
            found.append(finding(Status.WARNING, f"{text} {move.host}", fix))
        elif move.peer not in copy.numbers or any(outage.cell == move.peer for outage in outages):
            fix = f"if {move.peer} is off permanently: luc ve drop-site {ve_of(move.vm)} {move.peer} --lost"
            found.append(finding(Status.WARNING, f"{text} that site", fix))
    if more := outages[SHOWN_MAX:]:
        found.append(
            finding(Status.WARNING, f"unreachable: {counted(len(more), 'more site')}", "luc site ls")
        )
    return found


async def _departed_ves(agent: AgentContext) -> list[str]:
    """A VE that is arriving has no VM either, and a void checkpoint that reserves its numbers."""
    parts = [await VES.get(agent, span.ve.name) for span in await SPANS.values(agent) if span.temporary]
    empty = [part.name for part in parts if part and not part.vms]
    found = {name: await CHECKPOINTS.values(agent, f"{name}/") for name in empty}
    return [name for name, checkpoints in found.items() if not all(it.void for it in checkpoints)]
