"""The revoked certificates of removed hosts."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import msgspec
from cryptography import x509
from cryptography.x509.oid import NameOID

from lucos.common.atomic_files import write_durably

_RECORD = "voided"


class RevokedCertificates:
    """`until` maps each host to a Unix time: its certificates valid from then or earlier are revoked.

    The list is saved in `folder`, because the disk service may start without an agent.
    """

    def __init__(self, folder: Path) -> None:
        self._path = folder / _RECORD
        self.until: Mapping[str, float] = {}
        with suppress(FileNotFoundError, msgspec.MsgspecError):
            self.until = msgspec.json.Decoder(dict[str, float]).decode(self._path.read_bytes())

    def replace(self, until: Mapping[str, float]) -> None:
        if until != self.until:
            write_durably(self._path, msgspec.json.encode(until))
            self.until = until

    def has(self, certificate: bytes) -> bool:
        return is_revoked(certificate, self.until)


def is_revoked(certificate: bytes, until: Mapping[str, float]) -> bool:
    """Whether a certificate (DER) signed by the cluster's CA is revoked."""
    if not until:
        return False
    read = x509.load_der_x509_certificate(certificate)
    names = read.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    last = until.get(str(names[0].value)) if names else None
    return last is not None and read.not_valid_before_utc.timestamp() <= last
