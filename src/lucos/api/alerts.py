"""API types for alerts and their receivers."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from lucos.model.ready import ready

ReceiverName = Annotated[
    str, Meta(pattern=r"^[a-z0-9][a-z0-9_-]{0,31}\Z", description="1 to 32 of a-z, digits, - and _")
]
Tls = Literal["starttls", "implicit", "none"]


class AlertKind(StrEnum):
    """`AlertRow.kind` is a plain `str`: hosts of other releases may have other kinds."""

    HOST_LOST = "host-lost"
    WAKE_FAILED = "wake-failed"
    SITE_LOST = "site-lost"
    DIVERGED = "diverged"
    REGISTRY = "registry"
    DISK = "disk"
    CONDITION = "condition"
    HOST_CLOSED = "host-closed"
    VM_PAUSED = "vm-paused"
    VM_DOWN = "vm-down"
    VM_AT_RISK = "vm-at-risk"
    DEGRADED = "degraded"
    BACKUP = "backup"
    STANDBY = "standby"
    ROLLOUT = "rollout"
    RECEIVER = "receiver"
    MORE = "more"


class Mail(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """SMTP settings. `port` 0 means the standard port for `tls`. `sender` defaults to the first of `to`."""

    to: tuple[str, ...]
    server: str
    port: Annotated[int, Meta(ge=0, le=65535)] = 0
    tls: Tls = "starttls"
    user: str = ""
    sender: str = ""


@ready
class ReceiverRow(msgspec.Struct, frozen=True):
    """A receiver of alerts.

    `way`: `webhook` or `mail`.
    `where`: the webhook's server without the rest of its URL, or the addresses.
    `skip`: the kinds of alerts that it does not get.
    `error`: why the last delivery has failed.
    `deputies`: the sites that also have it, and report the loss of the primary site.
    """

    name: str
    way: str
    where: str
    skip: tuple[str, ...] = ()
    error: str = ""
    deputies: str = ""


@ready
class AlertRow(msgspec.Struct, frozen=True):
    """A current or resolved alert.

    `id`: stable for the lifetime of the alert.
    `state`: `pending` (it has not lasted long enough), `firing` or `over`.
    `subject`: the host, VM, backup or receiver; after `SITE/` if another site reports the alert.
    `fix`: the command to run.
    `since_s`: Unix time.
    `over_s`: Unix time; 0 until it is over.
    """

    id: str
    state: str
    kind: str
    subject: str
    text: str
    fix: str
    since_s: float
    over_s: float = 0.0
