"""The revocation list by which etcd refuses the certificates of removed hosts."""

from __future__ import annotations

import datetime
from collections.abc import Callable, Collection
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding

from lucos.cluster.pki import AUTHORITY_DAYS, Authority
from lucos.common.atomic_files import write_durably


def write_revoked(path: Path, read_signer: Callable[[], Authority], serials: Collection[str]) -> None:
    """Write a CRL of exactly these hexadecimal serial numbers, unless the file lists them already."""
    numbers = {int(serial, 16) for serial in serials}
    if _read(path) == numbers:
        return
    signer = read_signer()
    now = datetime.datetime.now(datetime.UTC)
    builder = x509.CertificateRevocationListBuilder().issuer_name(signer.certificate.subject)
    builder = builder.last_update(now).next_update(now + datetime.timedelta(days=AUTHORITY_DAYS))
    for number in sorted(numbers):
        entry = x509.RevokedCertificateBuilder().serial_number(number).revocation_date(now)
        builder = builder.add_revoked_certificate(entry.build())
    write_durably(path, builder.sign(signer.key, hashes.SHA256()).public_bytes(Encoding.DER), 0o600)


def _read(path: Path) -> set[int] | None:
    """The serial numbers in the list; None if the file is missing or invalid."""
    try:
        return {entry.serial_number for entry in x509.load_der_x509_crl(path.read_bytes())}
    except (FileNotFoundError, ValueError):
        return None
