"""Informs a removed host of its removal after a key rotation, when it can no longer connect to any agent.

The host asks with an unencrypted datagram. The answer is a notice signed at the time of the removal, with a
certificate that the removed host still trusts.
"""

from __future__ import annotations

import msgspec
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding

from lucos.actors.real import Secrets
from lucos.cluster import pki
from lucos.cluster.authorities import Authorities


class Question(msgspec.Struct, frozen=True, tag="question", array_like=True):
    """Ask whether the certificate issued to `node` at `issued_s` (Unix time) is revoked."""

    node: str
    issued_s: float


class Notice(msgspec.Struct, frozen=True, tag="notice", array_like=True):
    """`node` was removed at `time_s` (Unix time). `signer` is a certificate, in DER."""

    node: str
    time_s: float
    signer: bytes
    signature: bytes


_DECODER: msgspec.msgpack.Decoder[Question | Notice] = msgspec.msgpack.Decoder(Question | Notice)
_ALGORITHM = ec.ECDSA(hashes.SHA256())


def decode(datagram: bytes) -> Question | Notice | None:
    try:
        return _DECODER.decode(datagram)
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return None


def make_notice(secrets: Secrets, node: str, time_s: float) -> bytes:
    """Sign a removal notice. Returns b"" if this host's key is not an EC key."""
    for key in pki.read_keys(secrets.key):
        signer = x509.load_pem_x509_certificate(secrets.certificate).public_bytes(Encoding.DER)
        signature = key.sign(_signed_part(node, time_s), _ALGORITHM)
        return msgspec.msgpack.encode(Notice(node, time_s, signer, signature))
    return b""


def signer_of(notice: Notice, authorities: Authorities) -> bytes:
    """Verify a notice and return its signer's certificate (PEM); empty if it is invalid or untrusted."""
    try:
        signer = x509.load_der_x509_certificate(notice.signer)
        if not authorities.signer_of(signer):
            return b""
        public = signer.public_key()
        if not isinstance(public, ec.EllipticCurvePublicKey):
            return b""
        public.verify(notice.signature, _signed_part(notice.node, notice.time_s), _ALGORITHM)
    except (ValueError, InvalidSignature, x509.InvalidVersion):
        return b""
    return signer.public_bytes(Encoding.PEM)


def _signed_part(node: str, time_s: float) -> bytes:
    return f"luc removed {node} {time_s!r}".encode()
