"""The command that renames a VM or a VE, and the question whether a VE file means a rename."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

import typer

from lucos.api import requests
from lucos.api.answers import Proposal
from lucos.cli.invocation import Cli, PlainCli
from lucos.cli.options import Watch, Yes, agrees, confirm
from lucos.cli.output.render import say
from lucos.cli.signatures import command
from lucos.common.errors import InputError, OperationFailed
from lucos.common.plain import listed, one_line
from lucos.model.ve.rename import Renamed

app = typer.Typer()

Renames = Annotated[
    list[str] | None,
    typer.Option("--rename", metavar="OLD=NEW", help="First rename this VM, which keeps its disk."),
]


@command(app, "luc rename wiki-test staging", "luc rename shop.db postgres --yes")
def rename(
    cli: Cli,
    target: Annotated[str, "A VM or a VE."],
    name: Annotated[str, "Its new name."],
    yes: Yes = False,
    watch: Watch = False,
) -> None:
    """Rename a VM or a VE with its disks, checkpoints and backups. Running VMs restart."""
    done = _rename(cli, target, name, yes=yes, watch=watch)
    if cli.for_people:
        say("use the new name in your own copy of the VE file, too")
        cli.report([*done.outcomes])
    else:
        cli.show(done)
        _check_started(done)


def _rename(cli: PlainCli, target: str, name: str, *, yes: bool, watch: bool = False) -> Renamed:
    plan = cli.act(requests.Rename(target, name, dry_run=True), "checking")
    for note in plan.notes:
        say(one_line(note))
    if plan.restarts:
        confirm(one_line(f"shut down {listed(plan.restarts, 3)}, rename, and start again?"), yes)
    done = cli.act(requests.Rename(target, name, bool(plan.restarts)), f"renaming {plan.old}", watch)
    also = f", also in the files of {listed(done.references)}" if done.references else ""
    say(one_line(f"{done.old} is now {done.new}{also}"))
    return done


def _check_started(done: Renamed) -> None:
    for outcome in done.outcomes:
        if not outcome.ok:
            raise OperationFailed(f"{outcome.vm}: {outcome.error}", hint=f"luc info {outcome.vm} says more")


def rename_first(cli: PlainCli, proposal: Proposal, given: Sequence[str], *, yes: bool) -> bool:
    """Make the renames that a VE file means. Returns whether there were any, which outdates the plan."""
    pairs = {}
    for text in given:
        old, _, new = text.partition("=")
        old, new = (f"{proposal.ve}.{name.removeprefix(f'{proposal.ve}.')}" for name in (old, new))
        created = {change.subject: bool(change.new) for change in proposal.diff if change.field == "vm"}
        if (created.get(old), created.get(new)) == (False, True):
            pairs[old] = new
        elif old in created or new in created or new not in (*proposal.kept, *proposal.added):
            hint = "write OLD=NEW: a VM that the file drops, and a VM that the file adds"
            raise InputError(f"--rename {text} does not fit the file", hint=hint)
    for likely in proposal.renames:
        if likely.old in pairs or likely.new in pairs.values():
            continue
        say(one_line(f"warning: {likely}; --rename {likely.old}={likely.new} keeps the disk"))
        question = f"rename {likely.old} to {likely.new} now, before you confirm the rest of the plan?"
        if not yes and agrees(one_line(question)):
            pairs[likely.old] = likely.new
    for old, new in pairs.items():
        _check_started(_rename(cli, old, new, yes=yes))
    return bool(pairs)
