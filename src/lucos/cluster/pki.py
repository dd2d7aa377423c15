"""The files of a cluster's CA, host certificates and gossip keyring.

The CA is `ca.pem` and `ca.key` in one directory; a host's certificate is `NODE.pem` and `NODE.key` beside
them and serves both ends of mutual TLS. During a CA rotation, the CA files hold several entries. A keyring
has one base64 AES key per line: the first encrypts, all decrypt. Nothing here overwrites a file: that raises
`AlreadyExists`.
"""

from __future__ import annotations

import base64
import binascii
import datetime
import ipaddress
import os
import re
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from lucos.common.clock import unix_s
from lucos.common.errors import AlreadyExists, InputError

AUTHORITY_DAYS = 3650
HOST_DAYS = 1825
WEB_DAYS = 90
"""Apple's systems refuse a server certificate that is valid for more than 825 days."""
LOW_DAYS = 60
"""Warning threshold. A certificate this close to expiry has failed to renew for a long time."""
CLOCK_SKEW = datetime.timedelta(hours=1)
KEY_BYTES = 32

_NODE = re.compile(r"[a-z0-9]([a-z0-9.-]{0,61}[a-z0-9])?")
_KEY = re.compile(rb"-----BEGIN [A-Z ]*PRIVATE KEY-----.*?-----END [A-Z ]*PRIVATE KEY-----", re.DOTALL)


_Validity = tuple[datetime.datetime, datetime.datetime]


class Authority(NamedTuple):
    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey


def create_authority(directory: Path) -> tuple[Path, Path]:
    """Make a certificate authority in `directory` (made if absent, mode 0700): (ca.pem, ca.key)."""
    certificate_path, key_path = directory / "ca.pem", directory / "ca.key"
    _refuse_existing(certificate_path, key_path)
    directory.mkdir(parents=True, exist_ok=True, mode=0o700)
    certificate, key = _authority("LUC authority", _validity(AUTHORITY_DAYS))
    _write_new(key_path, key_text(key))
    _write_new(certificate_path, certificate.public_bytes(serialization.Encoding.PEM))
    return certificate_path, key_path


def next_authority(old: x509.Certificate) -> Authority:
    """Create the successor of the CA `old`, with a new subject so that no TLS library confuses them."""
    return _authority(f"LUC authority {os.urandom(4).hex()}", _prolonged(old, AUTHORITY_DAYS))


def _authority(common_name: str, validity: _Validity) -> Authority:
    key = ec.generate_private_key(ec.SECP256R1())
    return Authority(_root_builder(_name(common_name), key, validity).sign(key, hashes.SHA256()), key)


def _root_builder(
    name: x509.Name, key: ec.EllipticCurvePrivateKey, validity: _Validity
) -> x509.CertificateBuilder:
    builder = _builder(name, name, key.public_key(), validity)
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
    return builder.add_extension(_key_usage(signs_certificates=True), critical=True)


def issue_certificate(directory: Path, node: str, addresses: Iterable[str]) -> tuple[Path, Path]:
    """Issue the certificate of host `node`, reached at IP `addresses`: (NODE.pem, NODE.key).

    Raises `InputError` for a bad name or address, or when `directory` holds no usable CA.
    """
    names = _alternatives(node, addresses)
    certificate_path, key_path = directory / f"{node}.pem", directory / f"{node}.key"
    _refuse_existing(certificate_path, key_path)
    authority = read_authority(directory)
    key, text = create_key()
    issued = _certify(authority, names, node, key.public_key(), _validity(HOST_DAYS))
    _write_new(key_path, text)
    _write_new(certificate_path, issued)
    return certificate_path, key_path


def create_key() -> tuple[ec.EllipticCurvePrivateKey, bytes]:
    """A new host key, and its PEM text."""
    key = ec.generate_private_key(ec.SECP256R1())
    return key, key_text(key)


def request_certificate(node: str, key: ec.EllipticCurvePrivateKey) -> bytes:
    """A certificate signing request for `key`, as PEM text."""
    request = x509.CertificateSigningRequestBuilder().subject_name(_name(node)).sign(key, hashes.SHA256())
    return request.public_bytes(serialization.Encoding.PEM)


def read_request(request: bytes) -> ec.EllipticCurvePublicKey:
    """The public key of a signing request, after checking its signature. Raises `InputError`."""
    try:
        read = x509.load_pem_x509_csr(request)
        public = read.public_key()
        if isinstance(public, ec.EllipticCurvePublicKey) and read.is_signature_valid:
            return public
    except (ValueError, UnsupportedAlgorithm):
        pass
    raise InputError("not a request for a host's certificate")


def sign_request(
    directory: Path,
    public: ec.EllipticCurvePublicKey,
    node: str,
    addresses: Iterable[str],
    after_s: float = 0.0,
) -> bytes:
    """The certificate of host `node` for a key that `read_request` gave, as PEM text.

    The caller has checked the name and addresses. The certificate's `issued_s` is later than `after_s`.
    Raises as `issue_certificate`.
    """
    names = _alternatives(node, addresses)
    return _certify(read_authority(directory), names, node, public, _validity(HOST_DAYS, after_s + 1.0))


def renew_certificate(
    authority: Authority, old: x509.Certificate, public: ec.EllipticCurvePublicKey
) -> bytes:
    """Renew a host certificate for a new key. Returns PEM text.

    `issued_s` stays the same, so removing the host revokes both certificates.
    """
    return _certify(authority, _alternatives_of(old), name_of(old), public, _prolonged(old, HOST_DAYS))


def readdress_certificate(authority: Authority, old: x509.Certificate, addresses: Iterable[str]) -> bytes:
    """As `renew_certificate`, for the same key at other IP addresses."""
    node, public = name_of(old), old.public_key()
    if not isinstance(public, ec.EllipticCurvePublicKey):
        raise InputError(f"the certificate of {node} has no EC key", hint="issue the new certificate by hand")
    return _certify(authority, _alternatives(node, addresses), node, public, _prolonged(old, HOST_DAYS))


def proxy_certificate(
    authority: Authority, public: ec.EllipticCurvePublicKey, addresses: Iterable[str]
) -> bytes:
    """A server-only certificate for one day, as PEM text."""
    name, uses = "proxy.invalid", [ExtendedKeyUsageOID.SERVER_AUTH]
    return _certify(authority, _alternatives(name, addresses), name, public, _validity(1), uses)


def web_certificate(authority: Authority, host: x509.Certificate, public: ec.EllipticCurvePublicKey) -> bytes:
    """A server-only certificate with the names of a host certificate, as PEM text."""
    uses = [ExtendedKeyUsageOID.SERVER_AUTH]
    return _certify(authority, _alternatives_of(host), name_of(host), public, _validity(WEB_DAYS), uses)


def web_authority(authority: Authority, names: Iterable[str]) -> bytes:
    """A root certificate for browsers, valid only for TLS servers with these DNS names and IP addresses.

    It has the subject and the key of `authority`, so a web certificate verifies under either root. An
    intermediate CA would lock out clients that trust ca.pem, whose path length is 0.
    """
    hosts, addresses = list[str](), list[x509.IPAddress]()
    for name in sorted({*names}):
        try:
            addresses.append(x509.IPAddress(ipaddress.ip_network(name)))
        except ValueError:
            hosts.append(name)
    if not (hosts and addresses):  # a type of name that is not listed would be unconstrained
        raise InputError("the web CA needs at least one host name and one IP address")
    # A permitted name includes its subdomains, and a host may be called "dev" or "cloud".
    parents = {host[dot.start() :] for host in hosts for dot in re.finditer(r"\.", host)}
    subdomains = [x509.DNSName(f".{host}") for host in hosts if f".{host}" not in parents]
    root = authority.certificate
    validity = root.not_valid_before_utc, root.not_valid_after_utc
    return (
        _root_builder(root.subject, authority.key, validity)
        .add_extension(
            x509.NameConstraints([*map(x509.DNSName, hosts), *addresses], subdomains), critical=True
        )
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .sign(authority.key, hashes.SHA256())
        .public_bytes(serialization.Encoding.PEM)
    )


def names_of(certificate: x509.Certificate) -> tuple[str, ...]:
    """The DNS names and IP addresses for which a certificate is valid."""
    return tuple(str(name.value) for name in _alternatives_of(certificate))


def _alternatives_of(certificate: x509.Certificate) -> x509.SubjectAlternativeName:
    try:
        return certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return _alternatives(name_of(certificate), ())


def name_of(certificate: x509.Certificate) -> str:
    """The host that a certificate names."""
    names = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    return str(names[0].value) if names else ""


def issued_s(certificate: x509.Certificate) -> float:
    """When the host joined with this certificate or a predecessor, in Unix time and whole seconds."""
    return (certificate.not_valid_before_utc + CLOCK_SKEW).timestamp()


def _alternatives(node: str, addresses: Iterable[str]) -> x509.SubjectAlternativeName:
    check_name(node)
    try:
        found = [x509.IPAddress(ipaddress.ip_address(address)) for address in dict.fromkeys(addresses)]
    except ValueError as error:
        raise InputError(f"host {node}: {error}") from None
    return x509.SubjectAlternativeName([x509.DNSName(node), *found])


def check_name(node: str) -> None:
    """Raise `InputError` unless `node` is a valid host name."""
    if not _NODE.fullmatch(node):
        raise InputError(f"{node!r} is not a host name", hint="use small letters, digits, dots and hyphens")


def _certify(
    authority: Authority,
    names: x509.SubjectAlternativeName,
    node: str,
    public: ec.EllipticCurvePublicKey,
    validity: _Validity,
    uses: Iterable[x509.ObjectIdentifier] = (
        ExtendedKeyUsageOID.SERVER_AUTH,
        ExtendedKeyUsageOID.CLIENT_AUTH,
    ),
) -> bytes:
    builder = _builder(_name(node), authority.certificate.subject, public, validity)
    builder = builder.add_extension(names, critical=False)
    builder = builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
    builder = builder.add_extension(_key_usage(signs_certificates=False), critical=True)
    builder = builder.add_extension(x509.ExtendedKeyUsage(uses), critical=False)
    issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.key.public_key())
    builder = builder.add_extension(issuer, critical=False)
    return builder.sign(authority.key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


def create_keyring(path: Path) -> Path:
    """Write a keyring with one new AES-256 key."""
    _write_new(path, base64.b64encode(os.urandom(KEY_BYTES)) + b"\n")
    return path


def read_keyring(path: Path) -> list[bytes]:
    """The keys of a keyring, 32 bytes each, at least one; raises `InputError` naming file and line."""
    try:
        lines = path.read_text(encoding="ascii").splitlines()
    except FileNotFoundError:
        raise InputError("no such keyring", file=str(path), hint="luc cluster create writes one") from None
    except (OSError, UnicodeDecodeError) as error:
        raise InputError(f"cannot read the keyring: {error}", file=str(path), hint="run as root") from None
    keys = [_decode_key(text, path, number) for number, text in enumerate(lines, 1) if text.strip()]
    if not keys:
        raise InputError("the keyring holds no key", file=str(path), hint="luc cluster create writes one")
    return keys


def _decode_key(text: str, path: Path, line: int) -> bytes:
    try:
        key = base64.b64decode(text.strip(), validate=True)
    except binascii.Error:
        key = b""
    if len(key) != KEY_BYTES:
        hint = "copy the keyring of another host: it is the same on all hosts"
        raise InputError(f"not a base64 key of {KEY_BYTES} bytes", file=str(path), line=line, hint=hint)
    return key


def _name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def _validity(days: int, from_s: float = 0.0) -> _Validity:
    now = datetime.datetime.fromtimestamp(max(unix_s(), from_s), datetime.UTC)
    # Peers whose clocks are behind must accept a certificate issued a moment ago.
    return now - CLOCK_SKEW, now + datetime.timedelta(days=days)


def _prolonged(old: x509.Certificate, days: int) -> _Validity:
    """A validity period that contains that of `old`, so that a wrong local clock locks nobody out."""
    return old.not_valid_before_utc, max(old.not_valid_after_utc, _validity(days)[1])


def _builder(
    subject: x509.Name, issuer: x509.Name, public: ec.EllipticCurvePublicKey, validity: _Validity
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(public)
        .serial_number(x509.random_serial_number())
        .not_valid_before(validity[0])
        .not_valid_after(validity[1])
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
    )


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def read_authority(directory: Path) -> Authority:
    """Load the active CA and its key from `directory`. Raises `InputError` if there is no usable CA."""
    certificate_path, key_path = directory / "ca.pem", directory / "ca.key"
    try:
        certificate = x509.load_pem_x509_certificate(certificate_path.read_bytes())
        keys = read_keys(key_path.read_bytes())
    except FileNotFoundError as error:
        hint = "use a host that is a registry member; for a new cluster, luc cluster create makes the CA"
        raise InputError("this host has no certificate authority", file=error.filename, hint=hint) from None
    except ValueError as error:
        hint = "copy ca.pem and ca.key from another registry member"
        raise InputError(f"not a CA: {error}", file=str(directory), hint=hint) from None
    key = next((key for key in keys if key.public_key() == certificate.public_key()), None)
    if key is None:
        hint = "copy ca.pem and ca.key from the same host"
        raise InputError(f"not the key of {certificate_path.name}", file=str(key_path), hint=hint)
    return Authority(certificate, key)


def read_keys(text: bytes) -> list[ec.EllipticCurvePrivateKey]:
    """The EC private keys in a PEM text; other key types are skipped. Raises `ValueError`."""
    try:
        keys = [serialization.load_pem_private_key(block, password=None) for block in _KEY.findall(text)]
    except TypeError as error:  # it has a password
        raise ValueError(error) from None
    return [key for key in keys if isinstance(key, ec.EllipticCurvePrivateKey)]


def _refuse_existing(*paths: Path) -> None:
    for path in paths:
        if path.exists():
            raise AlreadyExists(f"{path} exists", hint="move it away first; it is never overwritten")


def key_text(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def _write_new(path: Path, content: bytes) -> None:
    try:
        # O_EXCL rather than a check: of two writers at once exactly one succeeds.
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        raise AlreadyExists(f"{path} exists", hint="move it away first; it is never overwritten") from None
    with open(descriptor, "wb") as file:
        file.write(content)
