"""Redfish through sushy, the library of OpenStack Ironic; blocks."""

from __future__ import annotations

import http.client
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any
from urllib.parse import urlsplit

from msgspec.structs import replace
from sushy import PowerState, ResetType, exceptions
from sushy.resources.system.system import System, SystemCollection

from lucos.common.errors import LucError, Refused
from lucos.power.bmc.records import Bmc, Probe, same_machine
from lucos.power.bmc.redfish_transport import PinnedConnector, connection

SYSTEMS_MAX = 32
_SYSTEMS = "/redfish/v1/Systems"
_LINK = "@odata.id"
_METERS = {
    "Power": ("PowerControl", 0, "PowerConsumedWatts"),
    "EnvironmentMetrics": ("PowerWatts", "Reading"),
}


def probe(bmc: Bmc) -> Probe:
    with _session(bmc) as session:
        named = urlsplit(bmc.address).path
        paths = [named] if named else SystemCollection(session, _SYSTEMS).members_identities[:SYSTEMS_MAX]
        for path in paths:
            system = System(session, path)
            uuid = _text(system.uuid)
            if len(paths) == 1 or same_machine(bmc.uuid, uuid):
                if ResetType.ON not in system.get_allowed_reset_system_values():
                    raise _no_control(bmc)
                return Probe(replace(bmc, system=path.rstrip("/")), uuid, _is_on(bmc, system))
    raise Refused(
        f"{bmc} has {len(paths)} systems, and none has the UUID of {bmc.node}",
        hint=f"name the system: {bmc.address}{_SYSTEMS}/ID",
    )


def is_on(bmc: Bmc) -> bool:
    with _session(bmc) as session:
        return _is_on(bmc, System(session, bmc.system))


def switch_on(bmc: Bmc) -> None:
    with _session(bmc, "to switch on") as session:
        if _is_on(bmc, system := System(session, bmc.system)):
            return
        try:
            system.reset_system(ResetType.ON)
        except exceptions.HTTPError:
            if not is_on(bmc):  # another host may have been faster
                raise


def watts(bmc: Bmc) -> float | None:
    """Reads the documents directly, as sushy has no fields for power meters."""
    with _session(bmc) as session:
        path = _text(session.get(bmc.system).json(), "Links", "Chassis", 0, _LINK)
        chassis = session.get(path).json() if path else None
        if _at(chassis, "Links", "ComputerSystems", 1):
            return None  # the meter of an enclosure includes other hosts
        for resource, keys in _METERS.items():
            if meter := _text(chassis, resource, _LINK):
                reading = _at(session.get(meter).json(), *keys)
                if isinstance(reading, int | float) and reading > 0:
                    return float(reading)
    return None


def certificate(bmc: Bmc) -> str:
    """The SHA-256 of the certificate that the BMC presents. Sends no credentials."""
    with connection(bmc) as (_, presented):
        return presented


def _is_on(bmc: Bmc, system: System) -> bool:
    if system.power_state is None:
        raise bmc.silence("it reports no power state")
    return system.power_state is not PowerState.OFF


def _no_control(bmc: Bmc) -> Refused:
    return Refused(f"{bmc} offers no power control", hint="try its ipmi:// address")


def _at(document: Any, *keys: str | int) -> object:
    try:
        for key in keys:
            document = document[key]
    except (LookupError, TypeError):
        return None
    return document


def _text(document: object, *keys: str | int) -> str:
    return found if isinstance(found := _at(document, *keys), str) else ""


@contextmanager
def _session(bmc: Bmc, request: str = "a query") -> Iterator[PinnedConnector]:
    """Translates sushy's errors. The BMC's own words are left out, as they may echo the password."""
    try:
        with closing(PinnedConnector(bmc)) as session:
            yield session
    except LucError:
        raise
    except (exceptions.MissingActionError, exceptions.InvalidParameterValueError):
        raise _no_control(bmc) from None
    except exceptions.HTTPError as error:
        status = error.status_code
        why = f"HTTP {status} {http.client.responses.get(status, '')}".strip()
        if status >= 500 or status in (408, 429):
            raise bmc.silence(why) from None
        hint = (
            f"give {bmc.user} the Operator role" if status == 403 else "check the address and the BMC's log"
        )
        raise Refused(f"{bmc} refuses {request}: {why}", hint=hint) from None
    # sushy raises the built-in errors for documents of an unexpected shape.
    except (exceptions.SushyError, ValueError, TypeError, AttributeError, LookupError, RecursionError):
        raise bmc.silence("its reply is not Redfish") from None
