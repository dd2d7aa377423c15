"""What a TLS client accepts under the name-constrained web CA, with the strict checks of Python 3.13."""

from __future__ import annotations

import ssl
from contextlib import suppress
from pathlib import Path

import pytest
from cryptography import x509

from lucos.api.tls import server_context
from lucos.cluster import pki
from lucos.common.errors import InputError

NAMES = ("h1", "dev", "rack", "h2.rack", "192.0.2.1", "192.0.2.2")


def handshake(folder: Path, root: bytes, name: str, address: str) -> None:
    """With a server that has a web certificate for the name and the address, in memory."""
    key, key_text = pki.create_key()
    host = x509.load_pem_x509_certificate(pki.sign_request(folder, key.public_key(), name, [address]))
    pair = folder / "web.pem"
    pair.write_bytes(pki.web_certificate(pki.read_authority(folder), host, key.public_key()) + key_text)
    context = ssl.create_default_context(cadata=root.decode())
    context.verify_flags |= ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = context.wrap_bio(down, up, server_hostname=name)
    for side in (client, server_context(str(pair), str(pair)).wrap_bio(up, down, server_side=True)):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    client.do_handshake()


@pytest.fixture
def web_ca(tmp_path: Path) -> bytes:
    pki.create_authority(tmp_path)
    return pki.web_authority(pki.read_authority(tmp_path), NAMES)


@pytest.mark.parametrize("name", NAMES[:4])
def test_a_host_verifies_under_both_roots(tmp_path: Path, web_ca: bytes, name: str) -> None:
    for root in (web_ca, (tmp_path / "ca.pem").read_bytes()):
        handshake(tmp_path, root, name, "192.0.2.2")


@pytest.mark.parametrize(
    ("name", "address"),
    [("example.org", "192.0.2.1"), ("example.dev", "192.0.2.1"), ("h1", "192.0.2.3"), ("h1", "2001:db8::1")],
)
def test_other_names_do_not_verify(tmp_path: Path, web_ca: bytes, name: str, address: str) -> None:
    with pytest.raises(ssl.SSLCertVerificationError, match="subtree violation"):
        handshake(tmp_path, web_ca, name, address)


@pytest.mark.parametrize("names", [(), ("h1",), ("192.0.2.1",)])
def test_no_type_of_name_stays_unconstrained(tmp_path: Path, web_ca: bytes, names: tuple[str, ...]) -> None:
    with pytest.raises(InputError):
        pki.web_authority(pki.read_authority(tmp_path), names)
