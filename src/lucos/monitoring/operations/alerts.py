"""Operations on alerts and their receivers."""

from __future__ import annotations

import secrets
import ssl
from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from lucos.access.site_login import deciding_signer_of
from lucos.api import requests
from lucos.api.alerts import AlertRow, ReceiverRow
from lucos.common.clock import unix_s
from lucos.common.errors import InputError, LucError, OperationFailed, Refused, Unreachable
from lucos.control.calls import call
from lucos.control.context import Context, Permission
from lucos.control.queries.description import AGENT
from lucos.control.queries.trackers import documents_of
from lucos.control.table import operation
from lucos.environments.name_lookup import unknown
from lucos.model import Event
from lucos.model.actions import BY
from lucos.model.events import EventKind
from lucos.model.site_selector import SiteSelector
from lucos.monitoring.alerts.deputies import NO_DEPUTIES, SHARED_RECEIVERS, SharedReceiver, default_deputies
from lucos.monitoring.alerts.messages import ALERTER, COURIER, DELIVERY_S, Deliver, ReadReceivers
from lucos.monitoring.alerts.receivers import RECEIVERS, RECEIVERS_MAX, Receiver, Receivers
from lucos.monitoring.alerts.status import ask_sender
from lucos.sites.shared.tags import site_tags

ByName = dict[str, Receiver]


async def _receivers(context: Context) -> ByName:
    return {it.name: it for each in await documents_of(context.agent, RECEIVERS) for it in each.all}


def _find(known: ByName, name: str) -> Receiver:
    if name.lower() not in known:
        raise unknown("receiver", name, known)
    return known[name.lower()]


async def _change(context: Context, change: Callable[[ByName], None], name: str, text: str) -> None:
    def changed(before: Receivers | None) -> Receivers:
        known = (before or Receivers()).by_name
        change(known)
        return Receivers(tuple(known[each] for each in sorted(known)))

    agent = context.agent
    try:
        await RECEIVERS.update(agent, "", changed)
    finally:  # a write without an answer may have happened
        agent.runtime.deliver(ALERTER, ReadReceivers(), AGENT)
    by = {BY: context.caller.name}
    agent.events.record(Event(unix_s(), agent.node, EventKind.ALERT_SETTINGS, name, text, {**by}))


async def _try(context: Context, receiver: Receiver, hint: str) -> None:
    sent = await call(context.agent, COURIER, partial(Deliver, receiver=receiver), DELIVERY_S + 3.0)
    if sent.error:
        raise OperationFailed(f"a test from {context.agent.node} failed: {sent.error}", hint=hint)


async def _checked_deputies(context: Context, text: str) -> str:
    if text.lower() == NO_DEPUTIES:
        return NO_DEPUTIES
    selector = SiteSelector.parse(text)
    selector.select(await site_tags(context.agent))
    return str(selector)


async def _share(context: Context, name: str, deputies: str) -> None:
    def salt(known: ByName) -> None:
        known[name] = replace(own := _find(known, name), salt=own.salt or secrets.token_hex(16))

    await _change(context, salt, name, f"gets the deputies {deputies}")
    entry = SharedReceiver(_find(await _receivers(context), name).digest, deputies, context.agent.sites.name)
    await SHARED_RECEIVERS.update(context, f"alert deputies {name} {deputies}", name, lambda _: entry)


async def _entries(context: Context) -> dict[str, SharedReceiver]:
    return await SHARED_RECEIVERS.read(context.agent) if context.agent.sites.federated else {}


async def _entry_of(context: Context, name: str) -> SharedReceiver | None:
    """None if the name means a receiver of this site alone."""
    own, entry = (await _receivers(context)).get(name), (await _entries(context)).get(name)
    is_local = own and entry and not own.shared and own.digest != entry.digest
    return None if is_local and context.agent.sites.name != context.agent.sites.primary else entry


async def _deputies_for(context: Context, request: requests.AddReceiver) -> str:
    """Empty for a receiver of this site alone."""
    sites, entry = context.agent.sites, await _entry_of(context, request.name)
    if request.deputies:
        deputies = await _checked_deputies(context, request.deputies)
        return deputies if sites.federated else ""
    if sites.name != sites.primary:
        return entry.deputies if entry and request.name in await _receivers(context) else ""
    if entry:
        return entry.deputies
    return await default_deputies(context.agent) if sites.others else ""


@operation(requests.Alerts, needs=Permission.LOOK)
async def alerts(context: Context, request: requests.Alerts) -> list[AlertRow]:
    if (answer := await ask_sender(context.agent, look=True)).node:
        return [row for row in answer.rows if request.all or not row.over_s]
    raise Unreachable("the survey of the hosts has timed out", hint="luc doctor says why")


@operation(requests.AddReceiver, needs=Permission.GOVERN, recorded=False)
async def add_receiver(context: Context, request: requests.AddReceiver) -> ReceiverRow:
    skip = tuple(sorted({str(kind) for kind in request.skip}))
    receiver = Receiver(request.name, request.secret, request.mail, request.ca, skip, unix_s())
    receiver.check()
    try:
        if receiver.ca:
            ssl.create_default_context(cadata=receiver.ca)
    except (ssl.SSLError, TypeError, ValueError):
        hint = "the file needs a line -----BEGIN CERTIFICATE-----"
        raise InputError("the certificates to trust are not PEM", hint=hint) from None
    deputies = await _deputies_for(context, request)
    if request.test:
        await _try(context, receiver, "nothing has changed; --no-test adds the receiver all the same")

    def add(known: ByName) -> None:
        known[receiver.name] = replace(receiver, added_s=known.get(receiver.name, receiver).added_s)
        if len(known) > RECEIVERS_MAX:
            raise Refused(f"a cluster has at most {RECEIVERS_MAX} receivers", hint="luc alert rm removes one")

    await _change(context, add, receiver.name, f"gets alerts at {receiver.row().where}")
    try:
        if deputies:
            await _share(context, receiver.name, deputies)
    except LucError as error:
        fix = "; then ".join(filter(None, (error.hint, f"luc alert deputies {receiver.name} {deputies}")))
        await context.warn(receiver.name, f"only this site has the new receiver: {error.message}; {fix}")
        return receiver.row()
    return replace(receiver.row(), deputies=deputies)


@operation(requests.SetDeputies, needs=Permission.GOVERN)
async def set_deputies(context: Context, request: requests.SetDeputies) -> None:
    name, deputies = request.name.lower(), await _checked_deputies(context, request.sites)
    if not context.agent.sites.federated:
        raise Refused("this cluster has no autonomous sites", hint="luc cluster join --autonomous adds one")
    deciding_signer_of(context)
    own = (await _receivers(context)).get(name)
    if name in await _entries(context) and (own is None or own.shared):
        text = f"alert deputies {name} {deputies}"
        await SHARED_RECEIVERS.update(
            context, text, name, lambda old: old and replace(old, deputies=deputies)
        )
    else:
        await _share(context, name, deputies)


@operation(requests.Receivers, needs=Permission.LOOK)
async def receivers(context: Context, _: requests.Receivers) -> list[ReceiverRow]:
    known = await _receivers(context)
    failing = (await ask_sender(context.agent)).failing if known else {}
    deputies = {entry.digest: entry.deputies for entry in (await _entries(context)).values()}
    return [
        replace(each.row(failing.get(name, "")), deputies=deputies.get(each.digest, ""))
        for name, each in known.items()
    ]


@operation(requests.TryReceiver, needs=Permission.GOVERN, recorded=False)
async def try_receiver(context: Context, request: requests.TryReceiver) -> None:
    receiver = _find(await _receivers(context), request.name)
    await _try(context, receiver, f"luc alert add {receiver.name} replaces its settings")


@operation(requests.RemoveReceiver, needs=Permission.GOVERN)
async def remove_receiver(context: Context, request: requests.RemoveReceiver) -> None:
    name = request.name.lower()
    if entry := await _entry_of(context, name):
        await SHARED_RECEIVERS.update(context, f"alert rm {name}", name, lambda _: None)

    def remove(known: ByName) -> None:
        if name in known or not entry:
            del known[_find(known, request.name).name]

    await _change(context, remove, name, "gets no more alerts")
