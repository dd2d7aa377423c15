"""Each host's BMC and its credentials."""

from __future__ import annotations

import hashlib
import re
from typing import NamedTuple
from urllib.parse import urlsplit
from uuid import UUID

import msgspec

from lucos.common.errors import InputError, Refused, Unreachable
from lucos.model.host_port import is_address
from lucos.model.ready import ready
from lucos.registry.table import Owner, Secret, Table

REDFISH, IPMI, WOL = "redfish", "ipmi", "wol"
SECOND_TRY_S = 3600.0
"""A BMC that restarts may reject the right password. A third failure in a row often locks the account."""

_PORTS = {REDFISH: 443, IPMI: 623}
_SERVER = r"(\w[\w.-]*|\[(?P<ipv6>[0-9a-fA-F:]+)\])(:(?P<port>\d{1,5}))?"
_FORMS = (rf"redfish://{_SERVER}(/redfish/v1/Systems/[\w.-]+)?", rf"ipmi://{_SERVER}", r"wol://\w[\w.-]*")


class LoginRejected(Refused):
    pass


@ready
class Bmc(msgspec.Struct, frozen=True, omit_defaults=True):
    """`certificate`: the pinned SHA-256. `uuid`: the host's SMBIOS UUID. `verified`: the BMC reported it too.

    Found by the check: the Redfish `system`, the IPMI `dialect`, and the `mac` of a NIC that wakes, with
    its `lan_address` unless the NIC is in the LAN of the host's address.
    The BMC has rejected the password `rejections` times in a row, last at `rejected_s`.
    """

    node: str
    address: str
    user: str = ""
    password: str = ""
    certificate: str = ""
    site: str = ""
    uuid: str = ""
    verified: bool = False
    system: str = ""
    dialect: tuple[int, str] = (3, "none")
    mac: str = ""
    lan_address: str = ""
    rejections: int = 0
    rejected_s: float = 0.0

    def __repr__(self) -> str:
        """Without the password."""
        return f"the BMC of {self.node} ({self.address})"

    @property
    def protocol(self) -> str:
        return urlsplit(self.address).scheme

    @property
    def server(self) -> tuple[str, int]:
        url = urlsplit(self.address)
        return url.hostname or "", url.port or _PORTS[url.scheme]

    @property
    def target(self) -> str:
        """Equal for two records that switch the same machine."""
        return self.mac or f"{self.server}{self.system}"

    @property
    def fingerprint(self) -> str:
        """A new password or certificate keeps the proof that the host wakes. A new user may lack rights."""
        return hashlib.sha256(f"{self.target} {self.user}".encode()).hexdigest()[:16]

    @property
    def set_command(self) -> str:
        return f"luc host bmc set {self.node} {self.address}" + (f" --user {self.user}" if self.user else "")

    def may_log_in(self, now_s: float) -> bool:
        return not self.rejections or (self.rejections == 1 and now_s >= self.rejected_s + SECOND_TRY_S)

    def rejection(self) -> LoginRejected:
        return LoginRejected(
            f"{self} rejects the user {self.user} or the password",
            hint=f"enter the right password: {self.set_command}",
        )

    def silence(self, why: str) -> Unreachable:
        return Unreachable(
            f"{self} does not answer: {why}",
            hint=f"check its address and cable, and that {self.protocol} is enabled in its network settings",
        )


BMCS = Table("power/bmc/", Bmc, owner=Owner.HOST, secrets=(Secret.BMCS,))
"""Not backed up: after a restore, the same names may belong to other machines."""


class Probe(NamedTuple):
    """The record with what a check found, and the UUID and power state that the BMC reports."""

    bmc: Bmc
    uuid: str = ""
    on: bool | None = None


def checked_address(text: str) -> str:
    """The error does not quote the text, which may contain a password."""
    for form in _FORMS:
        if found := re.fullmatch(form, text.rstrip("/"), re.ASCII):
            parts = found.groupdict()
            if 0 < int(parts.get("port") or 1) < 65536 and is_address(parts.get("ipv6") or "::"):
                return found[0]
    raise InputError(
        "that is not the address of a BMC",
        hint="write redfish://ADDRESS[:PORT], ipmi://ADDRESS[:PORT] or wol://NIC, without user or password",
    )


def same_machine(smbios_uuid: str, reported: str) -> bool | None:
    """None if either UUID is unset. Firmware uses the byte order of RFC 4122, of SMBIOS or of IPMI."""
    try:
        ours, theirs = UUID(smbios_uuid), UUID(reported)
    except ValueError:
        return None
    if any(len(set(each.bytes)) == 1 for each in (ours, theirs)):
        return None
    return bool({theirs.bytes, theirs.bytes[::-1]} & {ours.bytes, ours.bytes_le})
