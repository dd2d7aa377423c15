"""The site's new keys, staged in a folder until the commit. No host key leaves its host."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from tempfile import TemporaryDirectory

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from lucos.cluster import pki
from lucos.cluster.renewal.key_files import KeyFiles
from lucos.common.atomic_files import write_durably
from lucos.control.config import Security
from lucos.control.federation.directory import Cell, Entry, sign
from lucos.sites.split.record import Grant, Report, Split

NONCE_BYTES = 12
_SECRETS = ("keyring", "ca.key")


class StagedKeys:
    """Each method can be repeated after a crash."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.security = Security(
            *(str(folder / name) for name in ("ca.pem", "host.pem", "host.key", "keyring"))
        )

    def request(self, node: str) -> bytes:
        if not (path := self._folder / "host.key").exists():
            write_durably(path, pki.create_key()[1], 0o600)
        return pki.request_certificate(node, pki.read_keys(path.read_bytes())[0])

    def found(self, split: Split, link_address: str) -> Entry:
        """Make the CA and the gossip key. Returns the cell's directory entry."""
        if not (self._folder / "keyring").exists():
            with TemporaryDirectory(dir=self._folder) as draft:
                for path in (*pki.create_authority(Path(draft)), pki.create_keyring(Path(draft, "keyring"))):
                    write_durably(self._folder / path.name, path.read_bytes(), 0o600)
        cell = Cell(split.site, split.number, (split.site,), self._read("ca.pem").decode(), (link_address,))
        return sign(cell, pki.read_authority(self._folder).key)

    def grants(self, reports: Mapping[str, Report], deputy: str) -> dict[str, Grant]:
        key, found = pki.read_authority(self._folder).key, {}
        for host, report in reports.items():
            public = pki.read_request(report.request)
            names = _SECRETS if host == deputy else ("keyring",)
            sealed = {
                name: _seal(_cipher(key.exchange(ec.ECDH(), public)), self._read(name)) for name in names
            }
            found[host] = Grant(pki.sign_request(self._folder, public, host, report.addresses), sealed)
        return found

    def accept(self, entry: Entry, grant: Grant) -> None:
        ca = entry.cell.ca.encode()
        public = x509.load_pem_x509_certificate(ca).public_key()
        assert isinstance(public, ec.EllipticCurvePublicKey)
        cipher = _cipher(pki.read_keys(self._read("host.key"))[0].exchange(ec.ECDH(), public))
        secrets = {name: _unseal(cipher, grant.sealed[name]) for name in grant.sealed.keys() & _SECRETS}
        for name, content in {"ca.pem": ca, "host.pem": grant.certificate, **secrets}.items():
            write_durably(self._folder / name, content, 0o600)

    @property
    def ca_key(self) -> bytes:
        return self._read("ca.key")

    def seal(self, data: bytes) -> bytes:
        """Encrypt for the hosts that have the CA key."""
        return _seal(_cipher(self.ca_key), data)

    def unseal(self, sealed: bytes) -> bytes:
        return _unseal(_cipher(self.ca_key), sealed)

    def install(self, security: Security, *, with_ca_key: bool) -> None:
        """Replace all keys of the old cell."""
        ca_key = Path(security.ca).with_name("ca.key")
        if with_ca_key:
            write_durably(ca_key, self.ca_key, 0o600)
        else:
            ca_key.unlink(missing_ok=True)
        write_durably(Path(security.keyring), self._read("keyring"), 0o600)
        write_durably(Path(security.ca), self._read("ca.pem"))
        KeyFiles(security).replace_pair(self._read("host.pem"), self._read("host.key"))

    def _read(self, name: str) -> bytes:
        return (self._folder / name).read_bytes()


def _cipher(secret: bytes) -> AESGCM:
    return AESGCM(HKDF(SHA256(), 32, None, b"luc split").derive(secret))


def _seal(cipher: AESGCM, data: bytes) -> bytes:
    nonce = os.urandom(NONCE_BYTES)
    return nonce + cipher.encrypt(nonce, data, None)


def _unseal(cipher: AESGCM, sealed: bytes) -> bytes:
    return cipher.decrypt(sealed[:NONCE_BYTES], sealed[NONCE_BYTES:], None)
