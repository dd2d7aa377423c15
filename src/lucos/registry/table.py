"""Typed tables of records. `lucos.agent.tables` lists them all."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass
from enum import Enum, StrEnum, auto
from typing import Any, Generic, TypeVar

from lucos.actors import Calls, perform
from lucos.actors.ports import Record
from lucos.common.errors import LucError
from lucos.registry import client
from lucos.registry.client import Caller
from lucos.registry.encoding import value_of
from lucos.registry.lease import Lease

T = TypeVar("T")


class Scope(StrEnum):
    """Whether a table belongs to one autonomous site, or all sites derive it from the shared settings.

    Change a `CLUSTER` table through `lucos.sites.shared.changes`, or the change will be overwritten.
    """

    SITE = "site"
    CLUSTER = "cluster"


class Owner(Enum):
    """Whose records a table has. Except for `SITE`, each key contains the name of its owner."""

    SITE = auto()
    HOST = auto()
    """The removal of a host deletes its record."""
    VE = auto()
    """The key may name a VM or a volume instead. `lucos.environments.rename` must move the records."""
    DISK = auto()
    FLOATING_IP = auto()


class OnSplit(Enum):
    """What happens to a record when some hosts become an autonomous site."""

    FOLLOW_OWNER = auto()
    """The old site keeps its own records: identity, history, work under way, and agreements with others."""
    STAY = auto()
    """The new site never gets it. The old site drops it if its owner leaves."""
    COPY = auto()
    """For shared settings, and settings that each side changes alone from then on."""
    DIVIDE = auto()
    """A function in `lucos.sites.split.fates` decides by the content."""


# The credentials that tables can hold. The cluster cannot rotate these credentials itself.
class Secret(StrEnum):
    """Each value is printed after the removal of a host, unless the command can list the single secrets."""

    BACKUP_TARGETS = "backup targets"
    ALERT_RECEIVERS = "SMTP passwords and webhook URLs"
    OIDC_CLIENT = "OIDC client secret"
    LOGINS = "passwords of users"
    BMCS = "BMC passwords"
    GUESTS = (
        "passwords and keys in all user_data, and in the disks, TPMs and saved memory on the host: "
        "change them in the guests"
    )


@dataclass(frozen=True)
class Table(Generic[T]):
    """The records under one key prefix. A prefix without a final slash is the key of a single record.

    The cluster backup includes the tables that are `backed_up`. `secrets` are the credentials in a table.
    `owner_at` counts the path segments between the prefix and the name of the `owner`.
    """

    prefix: str
    kind: type[T]
    _: KW_ONLY
    owner: Owner = Owner.SITE
    owner_at: int = 0
    on_split: OnSplit = OnSplit.FOLLOW_OWNER
    scope: Scope = Scope.SITE
    backed_up: bool = False
    secrets: tuple[Secret, ...] = ()

    def key(self, name: str = "") -> str:
        return self.prefix + name

    def name(self, key: str) -> str:
        return key.removeprefix(self.prefix)

    def owner_name(self, key: str) -> str:
        segments = self.name(key).split("/")
        return segments[self.owner_at] if self.owner_at < len(segments) else ""

    def owns(self, key: str) -> bool:
        return key.startswith(self.prefix) if self.prefix.endswith("/") else key == self.prefix

    def value(self, record: Record) -> T:
        return value_of(record, self.kind)

    def lease(self, holder: str, ttl_s: float, name: str = "") -> Lease:
        return Lease(self.key(name), holder, ttl_s)

    async def records(self, caller: Caller, name_prefix: str = "") -> tuple[Record, ...]:
        return await client.records(caller, self.key(name_prefix))

    async def values(self, caller: Caller, name_prefix: str = "") -> list[T]:
        return [self.value(record) for record in await self.records(caller, name_prefix)]

    async def record(self, caller: Caller, name: str = "") -> Record | None:
        return await client.find_record(caller, self.key(name))

    async def get(self, caller: Caller, name: str = "") -> T | None:
        record = await self.record(caller, name)
        return self.value(record) if record else None

    async def put(self, caller: Caller, name: str, value: T | None, version: int = 0) -> bool:
        """Write (None: delete) a record that is at `version` (0: absent). Returns False on a conflict."""
        return await client.put(caller, self.key(name), value, version)

    async def update(self, caller: Caller, name: str, change: Callable[[T | None], T | None]) -> T | None:
        """Compare-and-swap: see `client.update`."""
        return await client.update(caller, self.key(name), self.kind, change)

    def update_then(
        self,
        calls: Calls,
        name: str,
        change: Callable[[T | None], T | None],
        then: Callable[[LucError | None, T | None], None],
    ) -> None:
        """`update` with a callback: `then(None, value)` or `then(error, None)`."""

        async def run() -> None:
            try:
                value = await self.update(calls, name, change)
            except LucError as error:
                then(error, None)
            else:
                then(None, value)

        perform(run())

    async def delete(self, caller: Caller, name: str = "") -> None:
        await client.delete(caller, self.key(name))


Tables = Sequence[Table[Any]]
"""All tables. Code below the agent gets them as an argument, so the result never depends on imports."""
