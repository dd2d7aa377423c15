"""The format of ca.pem: the CA certificates that a host trusts, the active one first.

After a CA rotation, a comment line preserves the cluster's identity. TLS libraries skip that line, and it is
copied with the file to new hosts and into backups.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from lucos.cluster.join.token import fingerprint
from lucos.storage.jobfiles import luc_mark

EARLIER_MAX = 64
_EARLIER = re.compile(rb"^# luc \w+, earlier authorities:((?: [0-9a-f]{28})+)\s*$", re.MULTILINE)


class Authorities(NamedTuple):
    """The trusted CA `certificates` and the `earlier` CAs, oldest first, by hexadecimal fingerprint."""

    certificates: dict[str, x509.Certificate]
    mark: str
    earlier: tuple[str, ...]

    @property
    def used(self) -> str:
        return next(iter(self.certificates))

    @property
    def luc(self) -> bytes:
        """The cluster's permanent id: the fingerprint of its first CA."""
        return bytes.fromhex((*self.earlier, self.used)[0])

    def has_or_had(self, authority: bytes) -> bool:
        return authority.hex() in (*self.certificates, *self.earlier)

    def signer_of(self, certificate: x509.Certificate) -> str:
        """The fingerprint of the trusted CA that issued the certificate, or ""."""
        return next((key for key, one in self.certificates.items() if _signed(certificate, one)), "")

    def with_new(self, new: x509.Certificate) -> Authorities:
        earlier = list(dict.fromkeys((*self.earlier, *self.certificates)))
        del earlier[1 : 1 - EARLIER_MAX]
        return Authorities(self.certificates | {fingerprint(new).hex(): new}, self.mark, tuple(earlier))

    def text(self, keys: Iterable[str]) -> bytes:
        """Render ca.pem with the certificates whose fingerprints are `keys`, in that order."""
        comment = f"# luc {self.mark}, earlier authorities: {' '.join(self.earlier)}\n"
        return comment.encode() + b"".join(self.certificates[key].public_bytes(Encoding.PEM) for key in keys)


def parse_authorities(text: bytes) -> Authorities:
    """Raises `ValueError` if the text has no certificate."""
    certificates = {fingerprint(one).hex(): one for one in x509.load_pem_x509_certificates(text)}
    earlier = _EARLIER.search(text)
    return Authorities(certificates, luc_mark(text), tuple(earlier[1].decode().split()) if earlier else ())


def read_authorities(path: str | Path) -> Authorities:
    return parse_authorities(Path(path).read_bytes())


def _signed(certificate: x509.Certificate, authority: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(authority)
    except Exception:  # cryptography raises classes of several kinds here
        return False
    return True
