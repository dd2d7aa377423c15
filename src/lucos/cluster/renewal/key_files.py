"""A host's key files. Each change is atomic, even across a power cut."""

from __future__ import annotations

import base64
import os
import shutil
from collections.abc import Sequence
from hashlib import sha256
from pathlib import Path

from cryptography import x509

from lucos.actors.real import Secrets
from lucos.cluster import pki
from lucos.cluster.authorities import Authorities, read_authorities
from lucos.cluster.join.config_files import PAIR
from lucos.common.atomic_files import replacing, sync_folder, write_durably
from lucos.common.errors import EnvironmentMissing
from lucos.control.config import Security


def key_id(membership_key: bytes) -> str:
    return sha256(b"luc membership " + membership_key).hexdigest()[:16]


class KeyFiles:
    """Blocking access to the key files. Raises `LucError`, `OSError`, or `ValueError` for a damaged file."""

    def __init__(self, security: Security) -> None:
        self._ca, self._keyring = Path(security.ca), Path(security.keyring)
        self._certificate, self._key = Path(security.certificate), Path(security.key)
        self._ca_key = self._ca.with_name("ca.key")

    def secrets(self) -> Secrets:
        return Secrets(
            _read(self._ca, "the CA certificate"),
            _read(self._certificate, "this host's certificate"),
            _read(self._key, "this host's key"),
        )

    def certificate(self) -> x509.Certificate:
        return x509.load_pem_x509_certificate(self._certificate.read_bytes())

    def authorities(self) -> Authorities:
        return read_authorities(self._ca)

    def signers(self, among: Authorities | None = None) -> dict[str, pki.Authority]:
        """The CAs in `among` (default: ca.pem) whose private keys this host has."""
        return {
            name: pki.Authority(certificate, key)
            for name, certificate in (among or self.authorities()).certificates.items()
            for key in pki.read_keys(self._authority_keys())
            if key.public_key() == certificate.public_key()
        }

    def add_authority_key(self, key: bytes) -> None:
        write_durably(self._ca_key, self._authority_keys().rstrip() + b"\n" + key)

    def accept_authorities(self, authorities: Authorities, names: Sequence[str]) -> None:
        """Write ca.pem with the CAs `names`, and delete the keys of all other CAs."""
        signers = self.signers(authorities)
        if keys := b"".join(pki.key_text(signers[name].key) for name in names if name in signers):
            write_durably(self._ca_key, keys)
        write_durably(self._ca, authorities.text(names))

    def keyring(self) -> dict[str, bytes]:
        """The gossip keys by id, the active one first."""
        return {key_id(key): key for key in pki.read_keyring(self._keyring)}

    def write_keyring(self, keys: Sequence[bytes]) -> None:
        write_durably(self._keyring, b"".join(base64.b64encode(key) + b"\n" for key in keys))

    def replace_pair(self, certificate: bytes, key: bytes) -> None:
        """Replace the host's certificate and key atomically.

        Both files become symlinks through one folder symlink, so a single rename changes both.
        """
        through = self._key.parent.resolve() / f".{self._key.stem}{PAIR}"
        files = {"certificate": self._certificate, "key": self._key}
        targets = {
            name: os.path.relpath(through / name, path.parent.resolve()) for name, path in files.items()
        }
        if not all(path.is_symlink() and os.readlink(path) == targets[name] for name, path in files.items()):
            _switch(through, {name: path.read_bytes() for name, path in files.items()})
            for name, path in files.items():
                _link(path, targets[name])
        _switch(through, {"certificate": certificate, "key": key})

    def _authority_keys(self) -> bytes:
        try:
            return self._ca_key.read_bytes()
        except FileNotFoundError:
            return b""


def _switch(link: Path, files: dict[str, bytes]) -> None:
    """Write `files` to the inactive one of two folders, then point `link` at it."""
    old, new = (link.with_name(f"{link.name}-{number}") for number in (1, 2))
    if link.resolve() == new:
        old, new = new, old
    shutil.rmtree(new, ignore_errors=True)
    new.mkdir(mode=0o700)
    for name, content in files.items():
        write_durably(new / name, content)
    sync_folder(new.parent)
    if link.is_dir() and not link.is_symlink():  # /etc/luc was copied with symlinks followed
        shutil.rmtree(link)
    _link(link, new.name)
    shutil.rmtree(old, ignore_errors=True)


def _link(path: Path, target: str) -> None:
    with replacing(path, f"{path.name}.tmp", durable=True) as temporary:
        temporary.symlink_to(target)


def _read(path: Path, what: str) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise EnvironmentMissing(
            f"cannot read {what} {path}: {error.strerror}",
            hint="luc cluster create makes certificates and keys",
        ) from None
