"""The power state of each host. A host without a record is on. A record never replaces fencing."""

from __future__ import annotations

from contextlib import suppress
from enum import StrEnum

import msgspec
from msgspec.structs import replace

from lucos.common.errors import Refused, Unreachable
from lucos.model import Node
from lucos.model.ready import ready
from lucos.registry.client import Caller
from lucos.registry.table import Owner, Table

SAVER = "power saving"
"""The value of `by` for the power saver. No user name has a space."""
WAKE_S = 900.0
"""How long a host may take to wake. Servers test their memory for minutes."""


class PowerState(StrEnum):
    ON = "on"
    STOPPING = "stopping"
    ASLEEP = "asleep"
    WAKING = "waking"
    FAILED = "wake-failed"


class Upkeep(StrEnum):
    """The values are the `cause` in power records."""

    UPGRADE = "an upgrade runs"
    ROTATION = "a key rotation runs"
    CERTIFICATE = "its certificate is checked"


@ready
class HostPower(msgspec.Struct, frozen=True, omit_defaults=True):
    """A host has been in `state` since `since_s` (Unix time), because `by` asked for that with a `cause`.

    `node`: the host as it was before its drain.
    `error`: why the last stop was given up, why the host is not off, or why it did not wake.
    `boot`: the id of the boot that was shut down. `undrain`: the drain ends when the host is back.
    `off`: its agent has stopped, and its switch does not say on. `confirmed`: the switch says off.
    `signalled`: the fingerprint of the BMC settings that then switched it on.
    `proof`: that fingerprint, once the host is back. `wake_s`: how long that took.
    `slept_s`: the total time of its completed sleeps. `retry`: switch it on when its BMC answers again.
    """

    node: Node
    state: PowerState = PowerState.ON
    since_s: float = 0.0
    by: str = ""
    cause: str = ""
    error: str = ""
    boot: str = ""
    undrain: bool = False
    off: bool = False
    confirmed: bool = False
    signalled: str = ""
    proof: str = ""
    wake_s: float = 0.0
    slept_s: float = 0.0
    retry: bool = False

    @property
    def sleeps(self) -> bool:
        """Whether the host's silence is intended."""
        return bool(self.boot) and self.state in (PowerState.ASLEEP, PowerState.WAKING)

    @property
    def is_borrowed(self) -> bool:
        """Whether upkeep woke a host that an administrator wants off. Such a host stays drained."""
        return self.cause in tuple(Upkeep) and self.by != SAVER

    @property
    def is_changing(self) -> bool:
        if self.state is PowerState.ASLEEP:
            return not self.off
        return self.retry or self.state in (PowerState.STOPPING, PowerState.WAKING)

    @property
    def fix(self) -> str:
        """What to do about a failed wake."""
        return f"check its BMC and its console, then: luc host power on {self.node.name}"

    def slept_until(self, now_s: float) -> float:
        """The total time that the host has slept."""
        is_off = self.state is PowerState.ASLEEP and self.off
        return self.slept_s + (max(now_s - self.since_s, 0.0) if is_off else 0.0)

    def is_proved(self, fingerprint: str) -> bool:
        """Whether the host has woken with the BMC settings that have this fingerprint."""
        return bool(fingerprint) and self.proof == fingerprint

    def waking(self, now_s: float, by: str, cause: str) -> HostPower:
        if self.state in (PowerState.ON, PowerState.WAKING):
            return self
        asked = replace(self, by=by, cause=cause, error="", slept_s=self.slept_until(now_s))
        return replace(asked, state=PowerState.WAKING, since_s=now_s, retry=False)

    def switched_on(self, boot: str, fingerprint: str) -> HostPower:
        """A slow BMC may obey one watcher after another has failed the wake, or has started the next."""
        if self.boot != boot or self.state not in (PowerState.WAKING, PowerState.FAILED):
            return self
        return replace(self, off=True, signalled=fingerprint)

    def failed(self, now_s: float, why: str) -> HostPower:
        return replace(self, state=PowerState.FAILED, since_s=now_s, error=why, signalled="", proof="")

    def back(self, now_s: float, *, rebooted: bool) -> HostPower:
        """The record of the host when it takes VMs again. A start by hand proves nothing."""
        old = self.waking(now_s, "", "switched on by hand") if self.state is PowerState.ASLEEP else self
        error = "" if rebooted else self.error
        on = HostPower(self.node, PowerState.ON, now_s, old.by, old.cause, error, slept_s=old.slept_s)
        on = replace(on, undrain=self.undrain and self.is_borrowed)
        if rebooted and self.signalled:
            return replace(on, proof=self.signalled, wake_s=now_s - self.since_s)
        return replace(on, proof=self.proof, wake_s=self.wake_s)


POWER = Table("power/host/", HostPower, owner=Owner.HOST)


async def power_records(caller: Caller) -> dict[str, HostPower]:
    return {record.node.name: record for record in await POWER.values(caller)}


async def sleeping_hosts(caller: Caller) -> set[str]:
    """The hosts whose silence is intended. Empty while the registry is unreachable."""
    with suppress(Unreachable):
        return {host for host, record in (await power_records(caller)).items() if record.sleeps}
    return set()


async def check_awake(caller: Caller, host: str) -> None:
    if host in await sleeping_hosts(caller):
        raise Refused(f"{host} is asleep", hint=f"luc host power on {host} wakes it")
