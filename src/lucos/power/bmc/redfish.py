"""Redfish through sushy, the library of OpenStack Ironic; blocks."""

from __future__ import annotations

import hashlib
import http.client
import io
import logging
import ssl
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from msgspec.structs import replace
from requests import PreparedRequest, Response
from requests.adapters import BaseAdapter
from sushy import PowerState, ResetType, exceptions
from sushy.connector import Connector
from sushy.resources.system.system import System, SystemCollection

from lucos.common.connections import connection_with_deadline
from lucos.common.errors import LucError, Refused
from lucos.power.bmc.records import Bmc, Probe, same_machine

SYSTEMS_MAX = 32
_SYSTEMS = "/redfish/v1/Systems"
_CHASSIS = "/redfish/v1/Chassis"
_LINK = "@odata.id"
_METERS = {
    "Power": (
        ("PowerControl", 0, "PowerConsumedWatts"),
        ("PowerControl", "PowerConsumedWatts"),
        ("Oem", "ts_fujitsu", "ChassisPowerConsumption", "CurrentPowerConsumptionW"),
    ),
    "EnvironmentMetrics": (("PowerWatts", "Reading"),),
}
"""Not `PowerInputWatts` of the power supplies, where some iDRACs report the rating."""
_NO_READING_W = 0xFFFF

TIMEOUT_S = 20.0
REPLY_BYTES_MAX = 1 << 20
REDIRECTS_MAX = 2

# sushy logs the BMC's own words, which may echo the password.
logging.getLogger("sushy").setLevel(logging.CRITICAL)


class _Meter(NamedTuple):
    system_url: str
    resource: str
    path: str


_last_meters: dict[str, _Meter] = {}
"""By host."""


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
        for meter in _meters(session, bmc):
            document = _optional(session, meter.path)
            for keys in _METERS[meter.resource]:
                with suppress(ValueError):
                    if 0 < (reading := float(str(_at(document, *keys)))) < _NO_READING_W:
                        _last_meters[bmc.node] = meter
                        return reading
    return None


def _meters(session: PinnedConnector, bmc: Bmc) -> Iterator[_Meter]:
    """The meter of the last reading comes first, as a search takes several slow requests."""
    system_url = bmc.address + bmc.system
    if (last := _last_meters.get(bmc.node)) and last.system_url == system_url:
        yield last
    for chassis in _own_chassis(session, bmc.system):
        for resource in _METERS:
            yield _Meter(system_url, resource, _text(chassis, resource, _LINK))


def _own_chassis(session: PinnedConnector, system: str) -> Iterator[object]:
    """The chassis that the system names, then those that name it. An enclosure also meters other hosts."""
    linked = _links(session.get(system).json(), "Links", "Chassis")
    for path in linked:
        if len(_links(chassis := _optional(session, path), "Links", "ComputerSystems")) <= 1:
            yield chassis
    for path in (it for it in _links(_optional(session, _CHASSIS), "Members") if it not in linked):
        systems = _links(chassis := _optional(session, path), "Links", "ComputerSystems")
        if [it.rstrip("/") for it in systems] == [system]:
            yield chassis


def _optional(session: PinnedConnector, path: str) -> object:
    with suppress(exceptions.ResourceNotFoundError):
        return path and session.get(path).json()
    return None


def _links(document: object, *keys: str) -> list[str]:
    return [*filter(None, (_text(document, *keys, index, _LINK) for index in range(SYSTEMS_MAX)))]


class PinnedConnector(Connector):  # type: ignore[misc]  # sushy has no type annotations
    """Basic authentication leaves no sessions behind."""

    def __init__(self, bmc: Bmc) -> None:
        url = f"https://{urlsplit(bmc.address).netloc}"
        super().__init__(url, server_side_retries=1, server_side_retries_delay=1)
        self._session.trust_env, self._session.max_redirects = False, REDIRECTS_MAX
        for scheme in ("https://", "http://"):
            self._session.mount(scheme, _Adapter(bmc))
        self.set_http_basic_auth(bmc.user.encode(), bmc.password.encode())


class _Adapter(BaseAdapter):
    def __init__(self, bmc: Bmc) -> None:
        self._bmc = bmc

    def send(self, request: PreparedRequest, *_: Any, **__: Any) -> Response:
        response = Response()
        response.request, response.url = request, request.url or ""
        response.status_code, moved, body = exchange(self._bmc, request)
        if response.status_code == http.client.UNAUTHORIZED:
            raise self._bmc.rejection()
        if response.status_code in (301, 302, 307, 308) and (path := urlsplit(moved).path):
            # Never to another server, and a POST stays a POST.
            response.status_code = http.client.TEMPORARY_REDIRECT
            response.headers["Location"] = "/" + path.lstrip("/")
        response.raw = io.BytesIO(body)
        return response

    def close(self) -> None:
        """Each request has its own connection."""


def exchange(bmc: Bmc, request: PreparedRequest) -> tuple[int, str, bytes]:
    """The status, `Location` and body of the reply. The request goes to the BMC, whatever its URL names."""
    with connection(bmc) as (web, presented):
        if presented != bmc.certificate:
            raise Refused(
                f"{bmc} presents an untrusted certificate, with SHA-256 {presented}",
                hint=f"if that is its certificate: {bmc.set_command} --fingerprint {presented}",
            )
        assert isinstance(request.body, bytes | None)
        web.request(request.method or "GET", request.path_url, request.body, dict(request.headers))
        with web.getresponse() as reply:
            return reply.status, reply.getheader("Location", ""), reply.read(REPLY_BYTES_MAX)


@contextmanager
def connection(bmc: Bmc) -> Iterator[tuple[http.client.HTTPConnection, str]]:
    """A connection, and the SHA-256 of the certificate that the BMC presents."""
    context, late = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), threading.Event()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE  # `exchange` checks the pin
    try:
        with (
            connection_with_deadline(bmc.server, TIMEOUT_S, late) as line,
            closing(http.client.HTTPSConnection(*bmc.server, context=context)) as web,
        ):
            web.sock = tls = context.wrap_socket(line, server_hostname=bmc.server[0])
            yield web, hashlib.sha256(tls.getpeercert(binary_form=True) or b"").hexdigest()
    except (OSError, ValueError, http.client.HTTPException) as error:
        if late.is_set() or isinstance(error, TimeoutError):
            raise bmc.silence("timed out") from None
        raise bmc.silence(getattr(error, "strerror", "") or "its reply is not Redfish") from None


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
        if "OemLicenseNotPassed" in str(error.body) or "LicenseRequired" in str(error.body):
            hint = "its Redfish service needs a licence: activate one, or use its ipmi:// address"
        elif status == 403:
            hint = f"give {bmc.user} the Operator role"
        else:
            hint = "check the address and the BMC's log"
        raise Refused(f"{bmc} refuses {request}: {why}", hint=hint) from None
    # sushy raises the built-in errors for documents of an unexpected shape.
    except (exceptions.SushyError, ValueError, TypeError, AttributeError, LookupError, RecursionError):
        raise bmc.silence("its reply is not Redfish") from None
