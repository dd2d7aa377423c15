"""Requests about alerts and their receivers."""

from __future__ import annotations

from typing import Annotated, ClassVar

from msgspec import Meta

from lucos.api.alerts import AlertKind, AlertRow, Mail, ReceiverName, ReceiverRow
from lucos.api.requests.base import Command, Request


class Alerts(Request[list[AlertRow]], frozen=True):
    """List the current alerts.

    `all`: also list alerts resolved in the last 7 days, if there is a receiver.
    """

    command: ClassVar = Command("alert ls", example="--all")
    all: bool = False


class AddReceiver(Request[ReceiverRow], frozen=True, omit_defaults=True):
    """Add or replace a receiver. `secret` is a webhook's URL, or with `mail` the SMTP password.

    `ca` has PEM certificates to trust in place of the system's. With `test`, a message must be delivered.
    `deputies` are as the `sites` of `setdeputies`. By default they stay, or the primary site chooses two.
    """

    name: ReceiverName
    secret: Annotated[str, Meta(max_length=2000)] = ""
    mail: Mail | None = None
    ca: Annotated[str, Meta(max_length=16_384)] = ""
    skip: tuple[AlertKind, ...] = ()
    test: bool = True
    deputies: str = ""


class SetDeputies(Request[None], frozen=True):
    """Choose the sites that keep a receiver's secret, and report the loss of the primary site.

    `name`: the receiver's name.
    `sites`: names or tag:TAG with commas, all, or none.
    """

    command: ClassVar = Command("alert deputies", example="ops lyon,nice")
    name: str
    sites: str


class Receivers(Request[list[ReceiverRow]], frozen=True):
    """List the receivers of alerts, with their delivery errors."""

    command: ClassVar = Command("alert receivers")


class TryReceiver(Request[None], frozen=True):
    """Send a receiver a test message from this host.

    `name`: the receiver's name.
    """

    command: ClassVar = Command("alert test", example="ops")
    name: str


class RemoveReceiver(Request[None], frozen=True):
    """Remove a receiver of alerts, and its secret.

    `name`: the receiver's name.
    """

    command: ClassVar = Command("alert rm", example="ops")
    name: str
