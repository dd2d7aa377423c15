"""`luc site replace`. Each step can be repeated.

1. An admin's change of the shared settings removes the lost cell, fences it, and frees its name.
2. The new server joins under that name, as a new cell. It inherits what other cells grant to the name.
3. It gets the lost cell's profile, and each VE: from its standby copy, or from where it was recovered.
4. The cells that had copies in the lost cell copy to the new one.
"""

from __future__ import annotations

from contextlib import suppress

from msgspec.structs import replace

from lucos.api import requests
from lucos.api.answers import RecoveryRow
from lucos.api.requests.backups import HeldCopy, Holdings, Replacement
from lucos.common.errors import InputError, LucError, OperationFailed, Refused, UnknownObject, Unreachable
from lucos.common.plain import listed
from lucos.control.context import Context, Permission
from lucos.control.federation.directory import record_name, replaced_name
from lucos.control.federation.summary import State, last_known
from lucos.control.table import operation
from lucos.sites.copies.approval import approve_or_warn
from lucos.sites.copies.holdings import best_copies, holdings_of, is_due, order_for
from lucos.sites.copies.profile import PROFILES, Profile
from lucos.sites.copies.site_loss import warn_of_uncopied
from lucos.sites.copies.steps import step
from lucos.sites.handover.command import SiteMigration
from lucos.sites.liveness import check_silent, is_alive
from lucos.sites.replacement.fence import signed_entry
from lucos.sites.shared import entries, replication
from lucos.sites.shared.changes import publish
from lucos.sites.shared.quotas import divide_or_warn
from lucos.sites.shared.store import require_copy
from lucos.sites.unfenced import warn_if_unfenced


@operation(requests.ReplaceSite, needs=Permission.GOVERN, always_audited=True)
async def replace_site(context: Context, request: requests.ReplaceSite) -> Replacement:
    agent, site = context.agent, request.site.lower()
    await _check(context, site)
    directory = agent.sites.directory
    numbers = directory.numbers_of(site)
    has_joined = (
        site in directory.numbers
        and len(numbers) > 1
        and not await _is_lost_again(context, request, numbers[-2])
    )
    lost = numbers[:-1] if has_joined else numbers
    if has_joined:
        await _check_ready(context, site)
    elif site in directory.numbers:
        await check_silent(agent, site)
    work = _Takeover(context, replace(request, site=site), lost, await holdings_of(context, site))
    if has_joined and request.restore:
        return await work.run()
    plan = await work.plan()
    is_free = directory.removed.get(lost[-1]) == replaced_name(site, lost[-1])
    can_fence = not has_joined and not await warn_if_unfenced(
        context, site, is_final=request.site_is_off, is_new_order=True
    )
    if request.site_is_off and (can_fence or not is_free):  # a repetition may have a better signature
        await _free_name(context, site, lost[-1])
    return replace(plan, has_joined=has_joined)


async def _check(context: Context, site: str) -> None:
    sites = context.agent.sites
    await require_copy(context.agent)
    await sites.refresh()
    if site == sites.name:
        raise InputError(f"this host is in {site}", hint="run the command in another site")
    if not sites.directory.numbers_of(site):
        raise UnknownObject(f"there was no autonomous site {site!r}", hint="luc site ls lists the sites")
    if sites.name != sites.primary:
        hint = "first run luc site promote here" if site == sites.primary else "run the command there"
        raise Refused(f"only the primary site, {sites.primary}, admits a new server", hint=hint)


async def _is_lost_again(context: Context, request: requests.ReplaceSite, predecessor: int) -> bool:
    """A cut during a replacement must not make the repeated command remove the new cell."""
    profile = await PROFILES.get(context.agent, record_name(predecessor)) or Profile()
    return request.again or (profile.is_replaced and not await is_alive(context.agent, request.site.lower()))


async def _check_ready(context: Context, site: str) -> None:
    try:
        await replication.head_of(context.agent, site)
    except LucError as error:
        hint = f"repeat the command; if that server is lost too: luc site replace {site} --again"
        raise Unreachable(f"{site} has a new server, but {error.message}", hint=hint) from None


async def _free_name(context: Context, site: str, number: int) -> None:
    edits = entries.encoded(entries.REMOVED_CELL, {str(number): (number, replaced_name(site, number))})
    edits |= signed_entry(context, site, number)
    await publish(context, f"site replace {site}", lambda before: before | edits)


class _Takeover:
    def __init__(
        self, context: Context, request: requests.ReplaceSite, lost: list[int], holdings: dict[str, Holdings]
    ) -> None:
        self._context, self._request, self._site, self._holdings = context, request, request.site, holdings
        self._profile_name = record_name(lost[-1])
        self._every = [it for each in holdings.values() for it in each.copies if it.cell_number in lost]
        self._options = requests.RecoverSite(
            self._site,
            network=request.network,
            rules=request.rules,
            before_s=request.before_s,
            approve=request.approve,
        )

    async def plan(self) -> Replacement:
        context, site, profile = self._context, self._site, await self._profile()
        copies = self._copies(profile)
        if not (self._request.site_is_off or self._request.restore):
            state = (await last_known(context.agent, [site])).get(site, State())
            await warn_of_uncopied(context, site, state, [it for it in self._every if it.data_s])
            await self._warn_of_unannounced(profile)
        return Replacement((*profile.settings(),), (*map(_row, copies),))

    async def run(self) -> Replacement:
        context, site, profile = self._context, self._site, await self._profile()
        context.begin_step()
        await divide_or_warn(context)
        settings = await self._restore_settings(profile)
        copies = self._copies(profile)
        rows = [await self._bring(copy) for copy in copies]
        moved = {(it.holder, it.runs_as) for it, row in zip(copies, rows, strict=True) if not row.error}
        for origin in sorted(self._partners(profile) & self._holdings.keys()):
            for name in (it for it in self._holdings[origin].sent if (origin, it) not in moved):
                await approve_or_warn(context, origin, name, lambda holder: holder == site)
        await self._warn_of_unannounced(profile)
        if not any(row.error for row in rows):
            await PROFILES.update(
                context.agent, self._profile_name, lambda it: it and replace(it, is_replaced=True)
            )
        return Replacement((*settings,), (*rows,), has_joined=True)

    async def _warn_of_unannounced(self, profile: Profile) -> None:
        for other in sorted({it.holder for it in self._every} - self._partners(profile)):
            why = f"the copies in {other} are left out, because {self._site} has not announced them"
            await self._context.warn(
                self._site, f"{why}; luc site replace {self._site} --from {other} uses them"
            )

    async def _profile(self) -> Profile:
        return await PROFILES.get(self._context.agent, self._profile_name) or Profile()

    def _partners(self, profile: Profile) -> set[str]:
        """Any other site could otherwise have its own VM started, by claiming to hold a copy."""
        return {self._context.agent.sites.name, *profile.partners, *map(str.lower, self._request.holders)}

    def _copies(self, profile: Profile) -> list[HeldCopy]:
        trusted = [it for it in self._every if it.holder in self._partners(profile)]
        # If a replacement is lost before its first copy, the copy that it started from counts again.
        uncopied = {it.ve for it in trusted if not (it.data_s or it.ended_s)}
        copies = [replace(it, ended_s=0.0) if it.ve in uncopied else it for it in best_copies(trusted)]
        return [
            it
            for it in copies
            if it.runs_as or (it.data_s and is_due(self._holdings, it, self._request.before_s))
        ]

    async def _restore_settings(self, profile: Profile) -> list[str]:
        context, site, done = self._context, self._site, list[str]()
        lans = {it.name for it in await step(context, site, requests.Lans())} if profile.lans else set()
        targets = {it.name for it in await step(context, site, requests.Targets())}
        if missing := sorted({*profile.targets} - targets):
            why = f"no other site has the keys of the backup targets {listed(missing)}"
            command = f"luc --site {site} backup target add {missing[0]} ADDRESS"
            await context.warn(site, f"{why}: {command}, then repeat this command")
        for text, request in profile.settings().items():
            try:
                if not (isinstance(request, requests.AddLan) and request.name in lans):
                    await step(context, site, request)
                done.append(text)
            except LucError as error:
                await context.warn(site, f"{site} lacks {text}: {error.message}")
        restored = replace(profile, restored=profile.restored.union(done))
        await PROFILES.update(context.agent, self._profile_name, lambda _: restored)
        return done

    async def _bring(self, copy: HeldCopy) -> RecoveryRow:
        context, site, row = self._context, self._site, _row(copy)
        context.begin_step()
        request = requests.ReturnCopy(copy, order_for(context, site, copy))
        try:
            if copy.runs_as:
                outcome = await SiteMigration(
                    context, copy.holder, requests.Migrate(copy.runs_as, site)
                ).run()
                if not outcome.ok:
                    raise OperationFailed(outcome.error)
            else:
                await step(context, copy.holder, request)
                row = replace(
                    row, data_s=await step(context, site, requests.TakeOverCopy(copy, self._options))
                )
                await approve_or_warn(context, site, copy.ve, lambda holder: holder == copy.holder)
            await step(context, copy.holder, replace(request, done=True))
            for other in (it for it in self._every if it.ve == copy.ve and not it.ended_s and it != copy):
                with suppress(LucError):  # it then stays until luc site protect --undo
                    await step(
                        context,
                        other.holder,
                        requests.ReturnCopy(other, order_for(context, site, other), done=True),
                    )
        except LucError as error:
            return replace(row, error=error.in_full)
        return row


def _row(copy: HeldCopy) -> RecoveryRow:
    if copy.runs_as:
        return RecoveryRow(copy.runs_as, site=copy.holder)
    return RecoveryRow(copy.ve, copy.data_s, site=copy.holder)
