"""Lists, verifies, scrubs and prunes backups."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext, suppress
from functools import partial

from msgspec.structs import replace

from lucos.access.owners.rules import rule
from lucos.api import requests
from lucos.api.backups import OF_CLUSTER, BackupRow, BackupsPruned, BackupVerification
from lucos.backups.control.health import overview
from lucos.backups.control.targets import at_address, in_repository, job, note, site_repository
from lucos.backups.operations import owners
from lucos.backups.operations.boot_test import boot_test
from lucos.backups.operations.relay import at_target, cancellable, rows_at
from lucos.backups.rows import pruned_of, target_of, verification_of
from lucos.common.errors import LucError
from lucos.common.plain import amount, counted, listed
from lucos.control import backup_targets as registry
from lucos.control.context import Context, Permission
from lucos.control.queries.trackers import documents_of
from lucos.control.table import operation
from lucos.environments.backups.records import DAMAGE, PRUNE, SCRUB, SCRUB_DAYS, STATES, State, TargetRecord
from lucos.environments.backups.retention import choose, is_of, of_name, plan_prune
from lucos.environments.records.ves import VES
from lucos.model.actions import BY
from lucos.model.events import EventKind
from lucos.model.ve.backup import Keep
from lucos.registry.client import update
from lucos.storage import protocol
from lucos.storage.repository import Repository


@operation(requests.Backups, needs=Permission.LOOK, owners=rule("ve target", owners.backups))
async def backups(context: Context, request: requests.Backups) -> list[BackupRow]:
    async def work(context: Context, target: TargetRecord) -> list[BackupRow]:
        return of_name(await rows_at(context, target), request.ve)

    return await at_target(context, request, request.target, work)


@operation(
    requests.VerifyBackups,
    needs=Permission.OPERATE,
    owners=rule("ve target backup", owners.verify, owners.holders, boot=None, boot_timeout_s=None),
)
async def verify_backups(context: Context, request: requests.VerifyBackups) -> BackupVerification:
    async def work(context: Context, target: TargetRecord) -> BackupVerification:
        rows = of_name(await rows_at(context, target), request.ve) if request.ve or request.backup else []
        if request.boot and not request.backup:  # a cluster tests the backups that it makes
            rows = [row for row in rows if not row.foreign] or rows
        if request.backup or request.boot:
            rows = [choose(rows, request.ve, request.backup)]
        ids = [row.id for row in rows]
        found = verification_of(
            await job(
                context.agent,
                target.name,
                lambda it: protocol.VerifyBackups(it, target_of(target.access), ids),
            )
        )
        await _report(context, target, found)
        if request.boot and not found.damaged:
            return replace(
                found, booted=tuple(await boot_test(context, target, rows[0], request.boot_timeout_s))
            )
        return found

    return await at_target(context, request, request.target, work)


async def scrub_target(context: Context, state: State) -> BackupVerification:
    """Verify today's part of a target. It is never relayed, as that would verify all of it."""
    agent = context.agent
    target = (await registry.find_target(agent, state.target)).record

    async def work() -> BackupVerification:
        what, tell = f"another scrub of {target.name}", partial(context.progress, target.name)
        async with (
            registry.turn(agent, target.name, SCRUB, what, tell),
            registry.attempt(agent, target.name, SCRUB),
        ):
            found = await _scrub(context, target)
            await _scrub_sites(context, target)
            return found

    return await cancellable(context, work(), {target.name})


async def _scrub(context: Context, target: TargetRecord) -> BackupVerification:
    agent, new, days = context.agent, State(target.name, SCRUB), target.scrub_days or SCRUB_DAYS
    cursor = (await STATES.get(agent, STATES.name(new.key)) or new).cursor
    done = await job(
        agent, target.name, lambda it: protocol.ScrubTarget(it, target_of(target.access), days, cursor)
    )
    await update(agent, new.key, State, lambda now: replace(now or new, cursor=done.cursor))
    if done.timed_out:
        text = f"is too slow to be scrubbed in {counted(days, 'day')}"
        note(agent, EventKind.WARNING, target.name, f"{text}: read {amount(done.size_bytes)} today")
    await _report(context, target, found := verification_of(done))
    return found


async def _scrub_sites(context: Context, target: TargetRecord) -> None:
    """Other sites would have to download their backups for a scrub."""
    sites = context.agent.sites
    removed = (name.partition("#")[0] for name in sites.directory.removed.values())
    for site in sorted({*sites.cells, *removed}):
        inner = site_repository(target, site)
        where = inner.access.address
        try:
            if await at_address(where, partial(Repository.exists, where, inner.access.credentials)):
                await _scrub(context, inner)
        except LucError as error:  # a retry would scrub all other sites again
            note(context.agent, EventKind.WARNING, inner.name, f"its scrub failed: {error.message}")


async def _report(context: Context, target: TargetRecord, found: BackupVerification) -> None:
    for backup, why in found.damaged.items():
        note(context.agent, EventKind.BACKUP_DAMAGED, target.name, f"{backup}: {why}", id=backup)
    if found.repaired:
        text = f"repaired {counted(found.repaired, 'damaged chunk')}; the target's drive may be failing"
        note(context.agent, EventKind.WARNING, target.name, text)
    await _note_damage(context, target)


async def _note_damage(context: Context, target: TargetRecord) -> None:
    """Record the damaged backups in the registry, since `luc doctor` does not contact targets."""
    with suppress(LucError):
        damaged = await in_repository(target.access, Repository.damaged)
        state = State(target.name, DAMAGE, error=listed(sorted(damaged)))
        await update(context.agent, state.key, State, lambda _: state if damaged else None)


@operation(requests.PlanPrune, needs=Permission.LOOK)
async def plan(context: Context, request: requests.PlanPrune) -> list[BackupRow]:
    return await at_target(
        context, request, request.target, partial(planned, ve=request.ve, keep=request.keep)
    )


async def planned(context: Context, target: TargetRecord, ve: str, keep: Keep | None) -> list[BackupRow]:
    """Plan a prune. Scheduled retention applies only to this cluster's backups of VEs that still exist."""
    ves = {ve.name: ve for ve in await documents_of(context.agent, VES)}
    duties = (await overview(context.agent, ves.values())).duties
    rules = {d.state.name: [each for _, each in d.schedules] for d in duties if d.state.target == target.name}

    def rules_of(row: BackupRow) -> Sequence[Keep]:
        if row.foreign and (row.site or context.agent.sites.federated):
            return ()  # another site's VE may have the same name
        lives = row.name == OF_CLUSTER or (row.name in ves and is_of(row, ves[row.name]))
        return [keep] if keep else rules.get(row.name, ()) if lives and not row.foreign else ()

    return plan_prune(of_name(await rows_at(context, target), ve), rules_of)


@operation(
    requests.PruneBackups,
    needs=Permission.OPERATE,
    owners=rule("target remove", owners.remove, owners.holders, abandon=None),
)
async def prune_backups(context: Context, request: requests.PruneBackups) -> BackupsPruned:
    return await at_target(context, request, request.target, partial(_prune, request=request))


async def prune_by_schedules(context: Context, target: str) -> BackupsPruned:
    return await at_target(context, requests.PruneBackups(target), target, partial(_prune, request=None))


async def _prune(
    context: Context, target: TargetRecord, request: requests.PruneBackups | None
) -> BackupsPruned:
    agent = context.agent
    # An owner's deletion must not put off the daily prune.
    what, counts = f"another prune of {target.name}", not context.caller.confined_to
    tell = partial(context.progress, target.name if counts else "")
    async with (
        registry.turn(agent, target.name, PRUNE, what, tell),
        registry.attempt(agent, target.name, PRUNE) if counts else nullcontext(),
    ):
        spare: list[str] = []
        if request is None or context.caller.confined_to:
            states = (state for state, _ in await registry.states(agent) if state.target == target.name)
            spare = [each for state in states for each in state.unfinished]
        if request is None:
            going = (row.id for row in await planned(context, target, "", None) if not row.kept)
            request = requests.PruneBackups(target.name, tuple(going))
        remove, abandon = request.remove, request.abandon

        def asked(name: str) -> protocol.PruneBackups:
            return protocol.PruneBackups(name, target_of(target.access), [*remove], [*abandon], spare)

        pruned = pruned_of(remove, await job(agent, target.name, asked))

    def with_waits(state: State | None) -> State | None:
        stuck = {
            each: what for each, what in pruned.waiting_for.items() if state and each in state.waiting_for
        }
        return state and replace(state, waiting_for=(*pruned.waiting_for,), stuck=stuck)

    if counts:
        with suppress(LucError):
            await update(agent, State(target.name, PRUNE).key, State, with_waits)
    if remove or pruned.freed_bytes:
        text = f"{counted(len(remove), 'backup')} deleted, {amount(pruned.freed_bytes)} freed"
        note(
            agent,
            EventKind.BACKUP_PRUNED,
            target.name,
            text,
            ids=[*remove[:100]],
            **{BY: context.caller.name},
        )
    await _note_damage(context, target)
    return pruned
