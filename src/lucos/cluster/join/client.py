"""The join client. Verifies that the server belongs to the cluster that issued the token."""

from __future__ import annotations

import socket
import ssl
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple, TypeVar

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
from cryptography.hazmat.primitives.serialization import Encoding

import lucos
from lucos.cluster.authorities import parse_authorities
from lucos.cluster.etcd.releases import installed_release
from lucos.cluster.join.protocol import (
    ANSWER_BYTES_MAX,
    JOINING_OFFSET,
    WELCOME_BYTES_MAX,
    Answer,
    Application,
    Greeting,
    JoinRequest,
    Membership,
    accepted,
    signed_part,
)
from lucos.cluster.join.token import Token
from lucos.cluster.pki import request_certificate
from lucos.common.errors import InputError, Refused, Unreachable, from_wire
from lucos.common.jsonlines import LineReader, LineTooLong, encode_line
from lucos.common.releases import PREVIOUS_RELEASE, is_before, upgrade_paths
from lucos.control.config import TRANSPORT_PORT

CONNECT_S = 5.0
ANSWER_S = 50.0
CLOCKS_APART_S = 60.0

T = TypeVar("T")


class Place(NamedTuple):
    """The address of the inviting agent."""

    host: str
    port: int = TRANSPORT_PORT

    @property
    def joining_port(self) -> int:
        return self.port + JOINING_OFFSET


def read_place(text: str) -> Place:
    """ADDRESS or ADDRESS:PORT, with an IPv6 address bare or in brackets; raises `InputError`."""
    host, colon, port = text.rpartition(":")
    if not colon or (":" in host and not host.endswith("]")):
        host, port = text, str(TRANSPORT_PORT)
    host = host.removeprefix("[").removesuffix("]")
    if not host or not port.isdecimal() or not 0 < int(port) <= 65535 - JOINING_OFFSET:
        raise InputError(
            f"{text!r} is not like 192.0.2.1 or h1:{TRANSPORT_PORT}", hint="luc cluster invite prints it"
        )
    return Place(host, int(port))


def meet(place: Place, token: Token) -> tuple[Greeting, str]:
    """Fetch and verify the server's greeting. Also returns the connection's local address.

    Raises if the server is not of the token's cluster, or if the clocks are far apart. No secret is sent.
    """
    return _meet(place, token)[:2]


def find_route(place: Place, token: Token) -> tuple[str, bool]:
    """The IP address at which the server answers, and whether this host is behind NAT."""
    greeting, source, target = _meet(place, token)
    return target, greeting.source not in ("", source)


def _meet(place: Place, token: Token) -> tuple[Greeting, str, str]:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    # The token authenticates the server, not TLS: the fingerprint is checked below.
    context.verify_mode = ssl.CERT_NONE
    before_s = time.time()
    with _connected(place, context) as connection:
        greeting = _read(connection, Greeting)
        source, target = connection.getsockname()[0], connection.getpeername()[0]
    now_s = (before_s + time.time()) / 2
    try:
        authorities = parse_authorities(greeting.ca.encode())
    except ValueError:
        raise _stranger(place) from None
    if authorities.used != token.authority.hex():
        if authorities.has_or_had(token.authority):
            raise Refused(
                f"the cluster of {greeting.node} has changed its CA since the token was made",
                hint=f"luc cluster invite on {greeting.node} prints a new join command",
            )
        raise Refused(
            f"{greeting.node} at {place.host} belongs to another cluster than the token",
            hint="copy address and token from one line of luc cluster create or luc cluster invite",
        )
    if is_before(greeting.version, PREVIOUS_RELEASE):
        raise Refused(f"LUC OS on {greeting.node} is older than {PREVIOUS_RELEASE}", hint=upgrade_paths())
    _check_clocks(greeting, now_s)
    return greeting, source, target


def join(
    place: Place,
    token: Token,
    greeting: Greeting,
    key: EllipticCurvePrivateKey,
    node: str,
    addresses: tuple[str, ...],
    *,
    nat: bool = False,
    renews: bool = False,
    witness: bool = False,
    site: str = "",
) -> Membership:
    """Ask to join as `node`, reachable at `addresses`. Raises the inviting agent's errors."""
    request = request_certificate(node, key).decode()
    application = msgspec.json.encode(
        Application(
            node, addresses, request, installed_release(), nat, renews, witness, site, lucos.__version__
        )
    )
    membership = accepted(_apply(place, token, greeting, application))
    _check_certificate(membership, greeting, key)
    return membership


def join_site(place: Place, token: Token, proposal: bytes) -> bytes:
    """Send the proposal of an autonomous site. Raises the inviting agent's errors."""
    greeting, _ = meet(place, token)
    answer = _apply(place, token, greeting, proposal, autonomous=True)
    if not answer.welcome:
        raise from_wire(answer.kind, answer.error, answer.hint)
    return answer.welcome


def _apply(
    place: Place, token: Token, greeting: Greeting, application: bytes, *, autonomous: bool = False
) -> Answer:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    # The CA authenticates the server, whose certificate may not list this address.
    context.check_hostname = False
    # The token vouches only for one of the greeting's CAs.
    ca = parse_authorities(greeting.ca.encode()).certificates[token.authority.hex()]
    context.load_verify_locations(cadata=ca.public_bytes(Encoding.DER))
    with _connected(place, context) as connection:
        _read(connection, Greeting)
        server = connection.getpeercert(binary_form=True)
        assert server is not None
        signature = token.key.sign(signed_part(server, application))
        connection.sendall(encode_line(JoinRequest(token.public, application, signature, autonomous)))
        return _read(connection, Answer, WELCOME_BYTES_MAX if autonomous else ANSWER_BYTES_MAX)


def _check_certificate(membership: Membership, greeting: Greeting, key: EllipticCurvePrivateKey) -> None:
    """Check that the CA signed the new certificate, so that no ordinary member can fake an answer."""
    authority = x509.load_pem_x509_certificate(greeting.ca.encode())
    try:
        certificate = x509.load_pem_x509_certificate(membership.certificate.encode())
        certificate.verify_directly_issued_by(authority)
        good = certificate.public_key() == key.public_key() and membership.ca == greeting.ca
    except Exception:  # cryptography raises classes of several kinds here
        good = False
    if not good:
        raise Refused(
            f"{greeting.node} answered with a certificate that its CA did not make for this host",
            hint="run luc cluster invite on another host, and use its luc cluster join command",
        )


def _check_clocks(greeting: Greeting, now_s: float) -> None:
    ahead_s = now_s - greeting.time_s
    if abs(ahead_s) <= CLOCKS_APART_S:
        return
    minutes, seconds = divmod(round(abs(ahead_s)), 60)
    apart = f"{minutes} min {seconds} s" if minutes < 120 else f"{minutes // 60} hours"
    raise Refused(
        f"this host's clock is {apart} {'ahead of' if ahead_s > 0 else 'behind'} that of {greeting.node}",
        hint="timedatectl set-ntp true sets it by the network; timedatectl shows which of the two is wrong",
    )


@contextmanager
def _connected(place: Place, context: ssl.SSLContext) -> Iterator[ssl.SSLSocket]:
    try:
        raw = socket.create_connection((place.host, place.joining_port), CONNECT_S)
    except OSError as error:
        raise _unreachable(place, error) from None
    try:
        raw.settimeout(ANSWER_S)
        with context.wrap_socket(raw, server_hostname=place.host) as connection:
            yield connection
    except TimeoutError:
        raise Unreachable(
            f"{place.host} did not answer within {ANSWER_S:g} s", hint="try again; luc doctor there says more"
        ) from None
    except ssl.SSLCertVerificationError as error:
        raise Refused(
            f"the server at {place.host} cannot prove that it belongs to the cluster: {error.verify_message}",
            hint="the connection may have been intercepted",
        ) from None
    except OSError:
        raise _stranger(place) from None
    finally:
        raw.close()


def _read(connection: ssl.SSLSocket, kind: type[T], bytes_max: int = ANSWER_BYTES_MAX) -> T:
    """Read one JSON line. The agent sends one line at a time, so no buffered data is lost."""
    try:
        return msgspec.json.decode(LineReader(connection, bytes_max).read(), type=kind)
    except (EOFError, LineTooLong):
        raise ConnectionError("incomplete or oversized reply") from None
    except msgspec.MsgspecError:
        raise ConnectionError("invalid reply") from None


def _stranger(place: Place) -> Unreachable:
    return Unreachable(
        f"the server at {place.host}, port {place.joining_port}, is not an agent that takes new hosts",
        hint="luc cluster invite on a member prints the line to type here",
    )


def _unreachable(place: Place, error: OSError) -> Unreachable:
    """Explain a failed connection: unknown name, no agent, no invitation, or a firewall."""
    host, port = place.host, place.joining_port
    if isinstance(error, socket.gaierror):
        return Unreachable(
            f"no address is known for the name {host}",
            hint="type the IP address that luc cluster invite prints",
        )
    if isinstance(error, ConnectionRefusedError):
        if _answers(place):
            return Unreachable(
                f"the agent at {host} takes no new hosts now: its invitation expired",
                hint="luc cluster invite there prints a new join command",
            )
        return Unreachable(
            f"no agent runs at {host}, port {place.port}",
            hint="is the address right? systemctl start luc-agent there, then luc cluster invite",
        )
    if isinstance(error, TimeoutError):
        why, hint = "no answer; a firewall may block it", ""
    else:
        why, hint = str(error.strerror), "is the host up, and the address right? If a firewall refuses, "
    return Unreachable(
        f"cannot reach {host}, port {port}/tcp: {why}", hint=f"{hint}on {host}: {open_ports(place.port)}"
    )


def open_ports(port: int) -> str:
    """The nft command that opens all ports of LUC OS in Debian's firewall."""
    ports = f"{{ 4789, {port}-{port + 5} }}"
    return f"nft insert rule inet filter input meta l4proto {{ tcp, udp }} th dport {ports} accept"


def _answers(place: Place) -> bool:
    try:
        socket.create_connection(place, CONNECT_S).close()
    except OSError:
        return False
    return True
