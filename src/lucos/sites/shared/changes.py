"""How operations change the tables of `Scope.CLUSTER`: directly in a single cell, else by a signed change."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from lucos.access.records import ACCESS, Access, amend_access
from lucos.access.site_login import deciding_signer_of
from lucos.api.auth.signing import Signer
from lucos.common.errors import Refused
from lucos.common.plain import listed
from lucos.control.components import AgentComponents
from lucos.control.context import Context
from lucos.environments.accounts import ACCOUNTS, Account
from lucos.sites.shared.entries import access_in, with_access, with_account
from lucos.sites.shared.log import Entries
from lucos.sites.shared.replication import submit
from lucos.sites.shared.store import read_copy


async def is_shared(agent: AgentComponents) -> bool:
    if await read_copy(agent):
        return True
    if agent.sites.name != agent.sites.primary:
        why = "this site lacks the shared settings, because its join was interrupted"
        raise Refused(why, hint="repeat luc cluster join on the first host of this site")
    return False


async def publish(context: Context, text: str, edit: Callable[[Entries], Entries]) -> None:
    """Change the shared settings as the caller. `text` describes the change, and must contain no secret."""
    signer = deciding_signer_of(context)
    context.begin_step()
    agent = context.agent
    behind = await submit(
        agent, signer, f"{text}, by {context.caller.name} on {agent.sites.name}/{agent.node}", edit
    )
    await warn_of_behind(context, behind)


async def warn_of_behind(context: Context, cells: list[str]) -> None:
    if cells:
        text = f"the change is not confirmed by {listed(cells, 10)}; a site applies it when it is reachable"
        await context.warn("shared settings", text)


async def change_access(context: Context, text: str, change: Callable[[Access], Access]) -> Access:
    agent = context.agent
    if not await is_shared(agent):
        context.begin_step()
        return await amend_access(agent, change)
    local = after = await ACCESS.get(agent) or Access()

    def edit(entries: Entries) -> Entries:
        nonlocal after
        after = change(before := access_in(entries, local=local))
        return with_access(entries, before, after)

    await publish(context, text, edit)
    if gone := {name for name, user in local.users.items() if user.identity and name not in after.users}:
        await amend_access(
            agent, lambda now: replace(now, users={k: v for k, v in now.users.items() if k not in gone})
        )
        await context.warn(min(gone), "OIDC sessions in other sites continue: run luc site revoke there")
    return after


async def change_own_password(
    agent: AgentComponents, signer: Signer, change: Callable[[Access], Access]
) -> tuple[Access, list[str]]:
    """`signer` is the key of the old password. Also returns the sites that have not confirmed the change."""
    if not await is_shared(agent):
        return await amend_access(agent, change), []
    after = Access()

    def edit(entries: Entries) -> Entries:
        nonlocal after
        after = change(before := access_in(entries))
        return with_access(entries, before, after)

    behind = await submit(agent, signer, f"user password {signer.user}, by {signer.user}", edit)
    return after, behind


async def change_account(
    context: Context, text: str, owner: str, change: Callable[[Account | None], Account | None]
) -> None:
    if await is_shared(context.agent):
        await publish(context, text, partial(with_account, owner=owner, change=change))
    else:
        context.begin_step()
        await ACCOUNTS.update(context.agent, owner, change)
