"""Commands on rollouts: ls, show, pause, resume, undo, rm. Also follows a rollout for run and apply."""

from __future__ import annotations

import time
from itertools import chain
from math import inf
from typing import Annotated

import typer

from lucos.api import requests
from lucos.api.rollouts import RolloutPlan, RolloutRow, RolloutState, SiteState
from lucos.cli.invocation import Cli
from lucos.cli.options import WaitS, Yes, confirm, group
from lucos.cli.output.render import Column, rows_for_people, say, working
from lucos.cli.signatures import command
from lucos.common.errors import AlreadyExists, OperationFailed, Unreachable
from lucos.common.plain import lasted, listed, one_line
from lucos.model.site_selector import selector_of
from lucos.model.vefile import VeFile

app = typer.Typer()
rollout = group("VE files with each_site, and their changes in waves.", "luc rollout ls")
app.add_typer(rollout, name="rollout")

POLL_S = 1.0
Name = Annotated[str, typer.Argument(help="The rollout, which has the name of its VE.")]
Detach = Annotated[bool, typer.Option("--detach", help="Do not wait for the sites of a rollout.")]
_UNDER_WAY = (SiteState.FETCHING, SiteState.WAITING, SiteState.SCHEDULED, SiteState.APPLYING)


def _counts(row: RolloutRow) -> str:
    return ", ".join(f"{row.counts[state]} {state}" for state in SiteState if state in row.counts) or "none"


def _revision(row: RolloutRow) -> str:
    return f"{row.revision} ({row.undone} undone)" if row.undone else str(row.revision)


COLUMNS = (
    Column("NAME", lambda row: row.name, keep=True),
    Column("EACH SITE", lambda row: row.selector),
    Column("REVISION", _revision),
    Column("STATE", lambda row: row.state, keep=True),
    Column("SITES", _counts),
    Column("AGE", lambda row: lasted(row.age_s), right=True),
)
SITE_COLUMNS = (
    Column("SITE", lambda row: row.site, keep=True),
    Column("WAVE", lambda row: str(row.wave or "-"), right=True),
    Column("STATE", lambda row: row.state, keep=True),
    Column("REVISION", lambda row: str(row.revision or "-"), right=True),
    Column("AGE", lambda row: "-" if row.age_s is None else lasted(row.age_s), right=True),
    Column("REASON", lambda row: row.reason, keep=True),
)


def _headline(row: RolloutRow) -> str:
    return one_line(f"{row.name}, revision {_revision(row)}: {row.state}; sites: {_counts(row)}")


def _after_failure(name: str) -> str:
    return (
        f"apply a corrected file, or luc rollout undo {name}; "
        f"luc rollout resume {name} tries again, and with --skip-failed continues without the failed sites"
    )


@command(rollout, "luc rollout ls")
def ls(cli: Cli) -> None:
    """List the rollouts."""
    empty = 'no rollouts; luc run starts one for a file with each_site = "all" in [ve]'
    cli.show_rows(cli.call(requests.Rollouts(fresh=True)), COLUMNS, empty=empty)


@command(rollout, "luc rollout show till", "luc rollout show till --follow")
def show(
    cli: Cli,
    name: Name,
    follow: Annotated[bool, "Wait until the rollout ends, as luc apply does."] = False,
    file: Annotated[bool, "Print the VE file instead."] = False,
) -> None:
    """Show the wave, state and revision of each site."""
    if file:
        stored = cli.call(requests.RolloutFile(name))
        return cli.show(stored, stored.text.splitlines, verbatim=True)
    row = cli.call(requests.ShowRollout(name))
    if follow:
        return follow_rollout(cli, row)
    about = f"on {row.selector}, in the waves {','.join(row.waves)}, by {row.by} {lasted(row.age_s)} ago"
    notes = [about, row.reason, _after_failure(name) if row.state is RolloutState.FAILED else ""]
    head = [_headline(row), *(one_line(note) for note in notes if note), ""]
    return cli.show(row, lambda: [*head, *rows_for_people(row.sites, SITE_COLUMNS)])


@command(rollout, "luc rollout pause till")
def pause(cli: Cli, name: Name) -> None:
    """Let no further site start. A site that has started finishes. Works without the primary site."""
    row = cli.act(requests.PauseRollout(name), f"pausing {name}")
    cli.show(row, lambda: [_headline(row)])


@command(rollout, "luc rollout resume till", "luc rollout resume till --skip-failed")
def resume(
    cli: Cli,
    name: Name,
    skip_failed: Annotated[bool, "Continue without the sites that have failed."] = False,
    detach: Detach = False,
    timeout_s: WaitS = None,
) -> None:
    """Continue a paused rollout, or let the sites that have failed try again."""
    row = cli.act(requests.ResumeRollout(name, skip_failed), f"resuming {name}")
    follow_rollout(cli, row, timeout_s, detach=detach)


@command(rollout, "luc rollout undo till")
def undo(cli: Cli, name: Name, yes: Yes = False, detach: Detach = False, timeout_s: WaitS = None) -> None:
    """Return all sites to the previous revision, at once. Data disks keep their content."""
    confirm(f"restart {name} now in the sites that have changed, and bring replaced boot disks back?", yes)
    follow_rollout(cli, cli.act(requests.UndoRollout(name), f"undoing {name}"), timeout_s, detach=detach)


@command(rollout, "luc rollout rm till")
def rm(cli: Cli, name: Name, yes: Yes = False) -> None:
    """End a rollout. Its VEs and their data stay."""
    confirm(f"end the rollout {name}, and keep its VEs?", yes)
    sites = cli.act(requests.RemoveRollout(name), f"removing the rollout {name}")
    rest = [f"its VEs stay; luc --site {selector_of(sites)} rm {name} deletes them"] if sites else []
    cli.show(sites, lambda: [f"removed the rollout {name}", *rest])


def plan_rollout(cli: Cli, request: requests.PlanRollout) -> RolloutPlan:
    with working("planning in all sites") as tell:
        return cli.call(request, on_event=tell)


def run_rollout(cli: Cli, file: VeFile, timeout_s: float | None, *, detach: bool) -> None:
    planned = plan_rollout(cli, requests.PlanRollout(file))
    if planned.changes and planned.revision > 1:
        hint = f"luc apply {file.name} shows the changes, and rolls them out"
        raise AlreadyExists(f"the rollout {planned.name} exists already", hint=hint)
    planned.check(file.name)
    for text in dict.fromkeys(chain(planned.warnings, *(it.warnings for it in planned.sites))):
        sites = listed([it.site for it in planned.sites if text in it.warnings], 3)
        say(one_line(f"warning: {sites}: {text}" if sites else f"warning: {text}"))
    row = cli.act(requests.ApplyRollout(file, base=planned.base), f"rolling {planned.name} out")
    follow_rollout(cli, row, timeout_s, detach=detach)


def follow_rollout(
    cli: Cli, row: RolloutRow, timeout_s: float | None = None, *, detach: bool = False
) -> None:
    """Print each change of the sites' states. Raises unless all sites that answer get the revision."""
    name, hint = row.name, f"luc rollout show {row.name} shows its sites"
    try:
        row = row if detach else _wait(cli, row, time.monotonic() + (timeout_s or inf))
    except (KeyboardInterrupt, Unreachable):
        say(f"the rollout continues; {hint}, and luc rollout pause {name} stops it")
        raise
    cli.show(row, lambda: [_headline(row)])
    if silent := [it.site for it in row.sites if it.state is SiteState.UNREACHABLE]:
        say(f"warning: no result from {listed(silent, 10)}; a site catches up when it is reachable")
    if row.state is RolloutState.FAILED:
        raise OperationFailed(f"the rollout of {name} has failed in {row.reason}", hint=_after_failure(name))
    if row.state is not RolloutState.DONE and not detach:
        raise OperationFailed(
            f"the rollout of {name} has not ended: {row.reason or 'it continues'}", hint=hint
        )


def _wait(cli: Cli, row: RolloutRow, until_s: float) -> RolloutRow:
    told: set[tuple[str, SiteState]] = set()
    may_advise = cli.for_people
    while True:
        for state in SiteState if cli.for_people else ():
            if new := [it for it in row.sites if it.state is state and (it.site, state) not in told]:
                reason = f" ({new[0].reason})" if new[0].reason else ""
                say(one_line(f"{listed([it.site for it in new], 5)}: {state}{reason}"))
        told = {(it.site, it.state) for it in row.sites}
        is_under_way = row.state is RolloutState.RUNNING and any(it in row.counts for it in _UNDER_WAY)
        if not is_under_way or time.monotonic() >= until_s:
            return row
        if may_advise and SiteState.SCHEDULED in row.counts:
            say("the rollout continues without this command; Ctrl-C or --detach ends only the wait")
            may_advise = False
        time.sleep(POLL_S)
        row = cli.call(requests.ShowRollout(row.name, cached=True))
