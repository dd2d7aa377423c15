"""Commands that preview and make changes to a VE: plan, apply."""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from lucos.api import requests
from lucos.api.answers import Proposal
from lucos.api.client import Client
from lucos.api.rollouts import RolloutPlan, RolloutRow, SitePlan
from lucos.cli.commands.sites.rollout import Detach, follow_rollout, plan_rollout
from lucos.cli.commands.vms.rename import Renames, rename_first
from lucos.cli.invocation import Cli
from lucos.cli.options import ForAll, Format, WaitS, Watch, Yes, confirm
from lucos.cli.output.columns import disks_copied, seconds
from lucos.cli.output.render import Column, colours_on, rows_for_people, say, show, width_of, working
from lucos.cli.signatures import command
from lucos.cli.ve_files import Packed, client_for, is_for_each_site, packed
from lucos.common.errors import InputError, OperationFailed, Refused
from lucos.common.plain import counted, listed, one_line
from lucos.compat.message_texts import caveat_of
from lucos.model.caveats import Caveat
from lucos.model.ve.changes import Change, When
from lucos.placement.display import gantt
from lucos.placement.verification.timeline import kind_of

app = typer.Typer()

PLANS_MAX = 3

KeepStopped = Annotated[
    bool, typer.Option("--keep-stopped", help="Change stopped VMs without starting them.")
]
Waves = Annotated[str, "With each_site: totals or sites. For a change, the default is 1,10%,100%."]
Adopt = Annotated[bool, "With each_site: take over the sites' VEs of the same name."]
Svg = Annotated[Path | None, typer.Option("--svg", help="Draw the plan over time into this file.")]


@command(app, "luc plan web.luc", "luc plan web.luc --svg plan.svg", "luc plan")
def plan(
    cli: Cli,
    file: Annotated[
        Path | None, typer.Argument(help="The VE file (.luc). Without it: a plan that fixes all violations.")
    ] = None,
    keep_stopped: KeepStopped = False,
    svg: Svg = None,
    for_all: ForAll = False,
    waves: Waves = "",
    adopt: Adopt = False,
) -> None:
    """Show what luc apply would do: what changes, where VMs boot, what must move and why."""
    described = packed(file, for_all=for_all) if file else None
    if described and is_for_each_site(described.file):
        _refuse_options({"--svg": svg}, "without")
        planned = plan_rollout(cli, requests.PlanRollout(described.file, waves, adopt))
        cli.show(planned, lambda: _rollout_lines(planned, described))
        planned.check(described.file.name)
        return
    _refuse_options({"--waves": waves, "--adopt": adopt}, "with")
    proposal = _proposed(
        client_for(described.file if described else None, cli.socket), described, keep_stopped
    )
    _show(proposal, cli.output, svg)
    if cli.for_people and proposal.changes and proposal.revision:
        say(f"with --revision {proposal.revision}, luc apply refuses if somebody changes {proposal.ve} first")


@command(app, "luc apply web.luc", "luc apply web.luc --yes --watch")
def apply(
    cli: Cli,
    file: Annotated[Path, "The VE file (.luc)."],
    yes: Yes = False,
    revision: Annotated[str, "Refuse unless the VE is as luc plan saw it."] = "",
    renames: Renames = None,
    replace_disks: Annotated[bool, "With --yes: let a changed image replace boot disks."] = False,
    keep_stopped: KeepStopped = False,
    watch: Watch = False,
    timeout_s: WaitS = None,
    svg: Svg = None,
    for_all: ForAll = False,
    waves: Waves = "",
    adopt: Adopt = False,
    skip_blocked: Annotated[bool, "With each_site: start although some sites cannot follow."] = False,
    detach: Detach = False,
) -> None:
    """Update a virtual environment to match its file: show the plan, ask, then carry it out."""
    described = packed(file, for_all=for_all)
    if is_for_each_site(described.file):
        _refuse_options({"--svg": svg, "--rename": renames}, "without")
        start = requests.ApplyRollout(described.file, waves, adopt, skip_blocked, revision)
        follow_rollout(cli, _start_rollout(cli, described, start, yes=yes), timeout_s, detach=detach)
        return
    _refuse_options(
        {"--waves": waves, "--adopt": adopt, "--skip-blocked": skip_blocked, "--detach": detach}, "with"
    )
    client = cli.client = client_for(described.file, cli.socket)
    name = described.name
    for attempt in range(PLANS_MAX):
        proposal = _proposed(client, described, keep_stopped)
        if revision not in ("", proposal.revision):
            why = f"it has the revision {proposal.revision}, not {revision}"
            hint = "luc events shows who changed it, and luc plan what would be done now"
            raise Refused(f"{name} has changed since the plan was made: {why}", hint=hint)
        if not attempt and rename_first(cli, proposal, renames or (), yes=yes):
            proposal = _proposed(client, described, keep_stopped)
            revision = revision and proposal.revision
        if cli.for_people:
            _show(proposal, cli.output, svg)
        if not proposal.changes:
            break
        _confirm(proposal, yes=yes, replace_disks=replace_disks)
        try:
            request = requests.Apply(
                None, proposal.plan, timeout_s, described.file, proposal.revision, keep_stopped
            )
            request = msgspec.structs.replace(request, reimage=proposal.reimaged or msgspec.UNSET)
            outcomes = cli.act(request, f"changing {name}", watch)
        except Refused as refusal:
            if attempt + 1 == PLANS_MAX:
                raise
            say(f"{refusal.message}; planning again")
            continue
        if outcomes or not cli.for_people:
            cli.report(outcomes)
        elif not reboot_advice(proposal):
            print(f"{name} is now as its file says")
        if cli.for_people and (advice := reboot_advice(proposal)):
            print(advice)
        return
    if not cli.for_people:
        cli.show([])


def _confirm(proposal: Proposal, *, yes: bool, replace_disks: bool) -> None:
    """A script with --yes may rely on a changed image being refused, as it was up to 0.4.0."""
    if not proposal.reimaged:
        confirm(f"do this to {proposal.ve}?", yes)
        return
    what = f"this replaces the boot disk of {listed(proposal.reimaged, 3)}"
    if not replace_disks and (yes or not sys.stdin.isatty()):
        raise Refused(what, hint="add --yes --replace-disks to continue without asking")
    confirm(f"{what}; do this to {proposal.ve}?", yes)


def _proposed(client: Client, described: Packed | None, keep_stopped: bool) -> Proposal:
    file, files = (described.file, described.told) if described else (None, ())
    with working("planning") as tell:
        proposal = client.call(requests.Plan(None, file, keep_stopped), on_event=tell)
    return msgspec.structs.replace(proposal, files=files)


def _refuse_options(options: dict[str, object], needs: str) -> None:
    if given := [option for option, value in options.items() if value]:
        raise InputError(f"{given[0]} is for a file {needs} each_site in [ve]", hint="leave the option out")


def _start_rollout(cli: Cli, described: Packed, request: requests.ApplyRollout, *, yes: bool) -> RolloutRow:
    planned = plan_rollout(cli, requests.PlanRollout(request.file, request.waves, request.adopt))
    if cli.for_people:
        cli.show(planned, lambda: _rollout_lines(planned, described))
    if not request.skip_blocked:
        planned.check(described.file.name)
    if planned.changes:
        confirm(f"do this to {planned.name} in {counted(len(planned.sites), 'site')}?", yes)
    request = msgspec.structs.replace(request, base=request.base or planned.base)
    return cli.act(request, f"rolling {planned.name} out")


def _rollout_lines(planned: RolloutPlan, described: Packed) -> list[str]:
    """Each line of the sites' plans appears once, under all sites that have it."""
    if not planned.changes:
        return [f"the rollout {planned.name} has this file already"]
    waves, sites_by_line, blocks = (defaultdict[str, list[str]](list) for _ in range(3))
    for each in planned.sites:
        waves[f"wave {each.wave}"].append(each.site)
        for line in dict.fromkeys(_site_lines(each)):
            sites_by_line[line].append(each.site)
    for line, sites in sites_by_line.items():
        blocks["all sites" if len(sites) == len(planned.sites) else ", ".join(sites)].append(line)
    lines = [f"{planned.name}: revision {planned.revision} for {counted(len(planned.sites), 'site')}"]
    lines += [f"  its VMs get the contents of {file}" for file in described.told]
    lines += [f"  {wave}: {listed(sites)}" for wave, sites in waves.items()]
    for title, block in sorted(blocks.items(), key=lambda it: it[0] == "all sites"):
        lines += [f"{title}:", *block]
    if planned.left:
        lines += [f"{', '.join(planned.left)}:", "  no longer selected; the VE stays"]
    return [*map(one_line, lines), *(one_line(f"warning: {text}") for text in planned.warnings)]


def _site_lines(planned: SitePlan) -> list[str]:
    if planned.error:
        return [f"  blocked: {planned.error}"]
    if not (proposal := planned.proposal):
        return [f"  {planned.unchanged or 'unreachable; follows when it is reachable'}"]
    steps = [f"  {kind_of(step.action)} {step.action.vm}" for step in proposal.plan.actions]
    warnings = (*planned.warnings, *proposal.renames, *proposal.overloads)
    return [
        *([f"  starts in the window {planned.window}"] if planned.window else []),
        *(["  its VE is taken over"] if planned.adopts else []),
        *([*_change_lines(proposal.diff), *steps] or ["  only the stored file changes"]),
        *(f"  warning: {warning}" for warning in warnings),
    ]


def _show(proposal: Proposal, output: Format, svg: Path | None) -> None:
    show(proposal, output, lambda: proposal_lines(proposal))
    if svg is not None:
        try:
            svg.write_text(gantt.svg_of(proposal.plan, title=proposal.ve))
        except OSError as error:
            raise OperationFailed(f"cannot write {svg}: {error.strerror}") from None


STEP_COLUMNS = (
    Column("START", lambda s: seconds(s.start_s) if s.start_s else "0 s", right=True),
    Column("ACTION", lambda s: kind_of(s.action), keep=True),
    Column("VM", lambda s: s.action.vm, keep=True),
    Column("WHERE", gantt.where),
    Column("TAKES", lambda s: seconds(s.end_s - s.start_s), right=True),
    Column("WHY", lambda s: s.reason),
)


def reboot_advice(proposal: Proposal) -> str:
    """What to do about the changes that are pending after the apply; "" if there are none."""
    later = [each for each in (*proposal.diff, *proposal.pending) if each.when is When.REBOOT]
    vms = sorted({each.subject for each in later})
    if not vms:
        return ""
    vm = "VM" if vms[1:] else vms[0]
    how = (
        f"luc stop {vm} and luc start {vm}"
        if any(caveat_of(it.caveat, it.note) is Caveat.UNTIL_STOP for it in later)
        else f"luc reboot {vm}"
    )
    return one_line(f"changes of {listed(vms, 3)} are pending until {how}")


def _change_lines(changes: Iterable[Change], sign: str = "") -> list[str]:
    """One line for each change. VMs with the same change share a line."""
    alike: dict[tuple[Change, bool], list[Change]] = {}
    for change in changes:
        is_of_vm = "." in change.subject
        alike.setdefault((msgspec.structs.replace(change, subject=""), is_of_vm), []).append(change)
    lines = []
    for first, *others in alike.values():
        text = (first.old or first.new) if first.field == "rule" else str(first)
        also = f"; also {listed([each.subject for each in others], 8)}" if others else ""
        own_sign = "+" if not first.old else "~" if first.new else "-"
        lines.append(f"  {sign or own_sign} {one_line(text + also)}")
    return lines


def proposal_lines(proposal: Proposal) -> list[str]:
    lines = []
    if proposal.ve:
        parts = [
            f"{counted(len(vms), 'VM')} {what}"
            for vms, what in (
                (proposal.added, "to start"),
                (proposal.removed, "to shut down"),
                (proposal.kept, "stays" if len(proposal.kept) == 1 else "stay"),
            )
            if vms
        ]
        lines.append(f"{proposal.ve}: {', '.join(parts) or 'no VM starts'}")
        lines += [f"  its VMs get the contents of {one_line(file)}" for file in proposal.files]
        lines += [*_change_lines(proposal.diff), *_change_lines(proposal.pending, "still pending:")]
    lines += [
        one_line(f"warning: {it}; luc rename {it.old} {it.new} keeps the disk") for it in proposal.renames
    ]
    steps = proposal.plan.actions
    if not steps:
        if any(change.field.startswith("pool") for change in proposal.diff):
            return [*lines, "no VM changes its host"]
        nothing = "nothing has to move" if proposal.changes or not proposal.ve else "nothing to do"
        return [*lines, nothing]
    fewest = proposal.status == "optimal" or proposal.values[:1] <= proposal.bounds[:1]
    best = (
        "the least to copy"
        if proposal.objectives[:1] == ("migrated_memory",)
        else "the fewest moves possible"
    )
    quality = best if fewest else _quality(proposal)
    return [
        *lines,
        "",
        *rows_for_people(steps, STEP_COLUMNS),
        "",
        gantt.text_of(proposal.plan, width=width_of(sys.stdout), colour=colours_on(sys.stdout)).rstrip(),
        "",
        f"{counted(len(steps), 'action')} in about {seconds(proposal.plan.makespan_s)}; {quality}",
        *disks_copied(proposal.disk_mib, "copies"),
        *(f"warning: {overload}" for overload in proposal.overloads),
    ]


def _quality(proposal: Proposal) -> str:
    known = zip(proposal.objectives, proposal.values, proposal.bounds, strict=False)
    return ", ".join(f"{name} {value:g} (no plan below {bound:g})" for name, value, bound in known)
