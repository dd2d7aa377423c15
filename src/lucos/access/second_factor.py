"""Checks TOTP codes. Only a caller who has proved the password gets here, so strangers lock nobody out.

A cell's registry counts the guesses and the used codes for all its hosts. Each reachable autonomous site also
marks a code as used before the login succeeds.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Annotated

import msgspec
from msgspec.structs import replace

from lucos.access.records import ACCESS, TOTP_USES, Access, TotpUse, TotpUses, digest
from lucos.access.signatures import verify
from lucos.api.auth import totp
from lucos.api.auth.signing import Proof, Signer
from lucos.common.errors import Busy, CodeRequired, LucError, Unauthenticated
from lucos.common.plain import lasted
from lucos.control.components import AgentComponents

SERVICE = PURPOSE = "totp.used"
FREE_GUESSES, PAUSE_FIRST_S, PAUSE_MAX_S = 5, 30.0, 3600.0
SITES_S = 3.0
SKEW_STEPS = 10


class CodeUsed(msgspec.Struct, frozen=True):
    """The user's password signs `factor` and `step`, so that no site can use up codes by itself."""

    factor: Annotated[str, msgspec.Meta(max_length=16)]
    step: int
    proof: Proof


def after_guess(use: TotpUse, step: int | None, now_s: float) -> TotpUse:
    """The state after a code of `step`, or after a wrong code. Raises if the guess is not considered."""
    if use.failures >= FREE_GUESSES:
        pause_s = min(PAUSE_FIRST_S * 2.0 ** min(use.failures - FREE_GUESSES, 16), PAUSE_MAX_S)
        if (wait_s := use.failed_s + pause_s - now_s) > 0:
            hint = f"wait {lasted(wait_s)}; if the codes were not yours, ask an admin for a new password"
            raise Busy(f"{use.failures} wrong codes came with the right password", hint=hint)
    if step is None:
        return replace(use, failures=use.failures + 1, failed_s=now_s)
    if step <= use.step:
        raise _used()
    return TotpUse(use.factor, step)


async def use_code(agent: AgentComponents, password: Signer, secret: str, code: str) -> None:
    """Raise unless the code is right and unused."""
    name, now_s, factor = password.user, time.time(), _factor(secret)
    reset = f"if the device is lost, an admin runs luc user totp {name} --remove"
    if not code:
        raise CodeRequired(f"{name} also needs the code of an authenticator app", hint=reset)
    step = totp.step_of(secret, code, now_s) if secret else None
    await _amend(agent, name, factor, lambda use: after_guess(use, step, now_s))
    if step is None:
        raise Unauthenticated("the code is wrong", hint=f"check the clock of your device; {reset}")
    used = CodeUsed(factor, step, password.sign(PURPOSE, f"{factor} {step}".encode()))

    async def is_new_in(site: str) -> bool:
        with suppress(LucError):  # people must be able to log in during a cut
            return await agent.sites.call(site, SERVICE, used, bool, SITES_S)
        return True

    if agent.sites.maybe_federated and not agent.sites.federated:
        await agent.sites.refresh()
    if not all(await asyncio.gather(*map(is_new_in, agent.sites.others))):
        raise _used()


async def mark_used(agent: AgentComponents, _peer: str, used: CodeUsed) -> bool:
    """Record a login in another site. Returns False if this site has seen the code."""
    access, now_s, is_new = await ACCESS.get(agent) or Access(), time.time(), True
    who = verify(access, used.proof, PURPOSE, f"{used.factor} {used.step}".encode(), now_s)
    secret = "" if who.token else access.users[who.name].totp_secret
    is_early = used.step > now_s / totp.STEP_S + SKEW_STEPS
    if who.token or is_early or (secret and _factor(secret) != used.factor):
        raise Unauthenticated("this is no current code of the user")

    def change(use: TotpUse) -> TotpUse:
        nonlocal is_new
        is_new = used.step > use.step
        return replace(use, step=max(use.step, used.step))

    await _amend(agent, who.name, used.factor, change)
    return is_new


async def _amend(
    agent: AgentComponents, name: str, factor: str, change: Callable[[TotpUse], TotpUse]
) -> None:
    users = (await ACCESS.get(agent) or Access()).users

    def changed(uses: TotpUses | None) -> TotpUses:
        kept = {each: use for each, use in (uses or TotpUses()).by_user.items() if each in users}
        use = kept[name] if name in kept and kept[name].factor == factor else TotpUse(factor)
        return TotpUses(kept | {name: change(use)})

    await TOTP_USES.update(agent, "", changed)


def _factor(secret: str) -> str:
    return digest(secret)[:16]


def _used() -> Unauthenticated:
    return Unauthenticated("this code was already used", hint="wait for the next code")
