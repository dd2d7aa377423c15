"""IPMI 2.0 over LAN, with FreeIPMI's `ipmi-raw`; blocks."""

from __future__ import annotations

import re
from uuid import UUID

from msgspec.structs import replace

from lucos.common.child_processes import ProgramTimedOut, run_program
from lucos.common.errors import EnvironmentMissing, InputError, Unreachable
from lucos.model.host_port import at_port
from lucos.power.bmc.records import Bmc, Probe

TIMEOUT_S = 10.0
USER_BYTES_MAX, PASSWORD_BYTES_MAX = 16, 20
# Network function, command and data.
_CHASSIS_STATUS, _POWER_UP, _SYSTEM_GUID, _DCMI_POWER = "00 01", "00 02 01", "06 37", "2c 02 dc 01 00 00"
_MEASURING = 0x40
_DIALECTS = ((3, "none"), (17, "none"), (3, "opensesspriv"), (17, "opensesspriv"))
"""Cipher suites and FreeIPMI workarounds. A wrong one fails before the password is checked."""


class _NoSession(Unreachable):
    """The BMC answers, but opens no session: it is busy, or needs another dialect."""


def probe(bmc: Bmc) -> Probe:
    if len(bmc.user.encode()) > USER_BYTES_MAX or len(bmc.password.encode()) > PASSWORD_BYTES_MAX:
        raise InputError(
            f"IPMI allows {USER_BYTES_MAX} bytes for the user, and {PASSWORD_BYTES_MAX} for the password",
            hint="shorten them in the BMC, or use redfish://",
        )
    errors = []
    for dialect in _DIALECTS:
        try:
            code, guid = _request(bmc := replace(bmc, dialect=dialect), _SYSTEM_GUID)
            return Probe(bmc, str(UUID(bytes=guid)) if not code and len(guid) == 16 else "", is_on(bmc))
        except _NoSession as error:
            errors.append(error)
    raise errors[0]


def is_on(bmc: Bmc) -> bool:
    code, status = _request(bmc, _CHASSIS_STATUS)
    if code or not status:
        raise bmc.silence(f"it reports no power state (completion code {code:#x})")
    return bool(status[0] & 1)


def switch_on(bmc: Bmc) -> None:
    if not is_on(bmc) and (code := _request(bmc, _POWER_UP)[0]):
        raise Unreachable(f"{bmc} does not switch on: completion code {code:#x}", hint="see the BMC's log")


def watts(bmc: Bmc) -> float | None:
    code, reading = _request(bmc, _DCMI_POWER)
    if code or len(reading) < 18 or not reading[17] & _MEASURING:
        return None
    return float(int.from_bytes(reading[1:3], "little")) or None


def _quoted(text: str) -> str:
    return '"' + re.sub(r'["#\\]', r"\\\g<0>", text) + '"'


def _request(bmc: Bmc, request: str) -> tuple[int, bytes]:
    """The completion code and the data. The credentials go through a pipe."""
    try:
        result = run_program(
            *("ipmi-raw", "--config-file=/dev/stdin", "--driver-type=LAN_2_0", "--privilege-level=OPERATOR"),
            f"--hostname={at_port(*bmc.server)}",
            f"--cipher-suite-id={bmc.dialect[0]}",
            f"--workaround-flags={bmc.dialect[1]}",
            f"--session-timeout={TIMEOUT_S * 1000:.0f}",
            *("00", *request.split()),
            input=f"username {_quoted(bmc.user)}\npassword {_quoted(bmc.password)}\n",
            timeout_s=3 * TIMEOUT_S,
            check=False,
        )
    except ProgramTimedOut:
        raise bmc.silence("timed out") from None
    except EnvironmentMissing:  # another host may have it
        raise Unreachable(f"{bmc} needs FreeIPMI", hint="apt install freeipmi-tools on all hosts") from None
    if reply := re.match(r"rcvd: \w\w ([0-9A-F]{2})((?: [0-9A-F]{2})*)", result.stdout):
        return int(reply[1], 16), bytes.fromhex(reply[2])
    # Only the library's fixed texts: an error about the configuration may quote the password.
    known = re.search(r"^ipmi[-_]\w+: (.+)", result.stderr, re.MULTILINE)
    why = known[1] if known else f"ipmi-raw exited with code {result.returncode}"
    if why.startswith(("username", "password", "k_g")):
        raise bmc.rejection()
    if why in ("connection timeout", "invalid hostname"):
        raise bmc.silence(why)
    raise _NoSession(
        f"{bmc} opens no session: {why}",
        hint=f"it needs IPMI 2.0 with cipher suite 3 or 17, and {bmc.user} needs the Operator role",
    )
