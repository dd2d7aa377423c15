"""Operations on alerts and their receivers."""

from __future__ import annotations

import ssl
from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from lucos.api import requests
from lucos.api.alerts import AlertRow, ReceiverRow
from lucos.common.clock import unix_s
from lucos.common.errors import InputError, OperationFailed, Refused, Unreachable
from lucos.control.calls import call
from lucos.control.context import Context, Permission
from lucos.control.queries.description import AGENT
from lucos.control.queries.trackers import documents_of
from lucos.control.table import operation
from lucos.environments.name_lookup import unknown
from lucos.model import Event
from lucos.model.actions import BY
from lucos.model.events import EventKind
from lucos.monitoring.alerts.messages import ALERTER, COURIER, DELIVERY_S, Deliver, ReadReceivers
from lucos.monitoring.alerts.receivers import RECEIVERS, RECEIVERS_MAX, Receiver, Receivers
from lucos.monitoring.alerts.status import ask_sender

ByName = dict[str, Receiver]


async def _receivers(context: Context) -> ByName:
    return {it.name: it for each in await documents_of(context.agent, RECEIVERS) for it in each.all}


def _find(known: ByName, name: str) -> Receiver:
    if name.lower() not in known:
        raise unknown("receiver", name, known)
    return known[name.lower()]


async def _change(context: Context, change: Callable[[ByName], None], name: str, text: str) -> None:
    def changed(before: Receivers | None) -> Receivers:
        known = {each.name: each for each in (before.all if before else ())}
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
    if request.test:
        await _try(context, receiver, "nothing has changed; --no-test adds the receiver all the same")

    def add(known: ByName) -> None:
        known[receiver.name] = replace(receiver, added_s=known.get(receiver.name, receiver).added_s)
        if len(known) > RECEIVERS_MAX:
            raise Refused(f"a cluster has at most {RECEIVERS_MAX} receivers", hint="luc alert rm removes one")

    await _change(context, add, receiver.name, f"gets alerts at {receiver.row().where}")
    return receiver.row()


@operation(requests.Receivers, needs=Permission.LOOK)
async def receivers(context: Context, _: requests.Receivers) -> list[ReceiverRow]:
    known = await _receivers(context)
    failing = (await ask_sender(context.agent)).failing if known else {}
    return [each.row(failing.get(name, "")) for name, each in known.items()]


@operation(requests.TryReceiver, needs=Permission.GOVERN, recorded=False)
async def try_receiver(context: Context, request: requests.TryReceiver) -> None:
    receiver = _find(await _receivers(context), request.name)
    await _try(context, receiver, f"luc alert add {receiver.name} replaces its settings")


@operation(requests.RemoveReceiver, needs=Permission.GOVERN)
async def remove_receiver(context: Context, request: requests.RemoveReceiver) -> None:
    def remove(known: ByName) -> None:
        del known[_find(known, request.name).name]

    await _change(context, remove, request.name.lower(), "gets no more alerts")
