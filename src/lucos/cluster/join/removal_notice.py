"""How a removed host learns of its removal once the LUC has other keys, so that it can reach no agent.

It asks by a datagram in plain text. The answer is a notice that the removing host has signed when the
removed one still accepted its certificate.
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
    """Is the certificate that `node` got at `issued_s` (Unix time) void?"""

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
    """Empty if this host has a kind of key that LUC OS does not make."""
    for key in pki.read_keys(secrets.key):
        signer = x509.load_pem_x509_certificate(secrets.certificate).public_bytes(Encoding.DER)
        signature = key.sign(_signed_part(node, time_s), _ALGORITHM)
        return msgspec.msgpack.encode(Notice(node, time_s, signer, signature))
    return b""


def signer_of(notice: Notice, authorities: Authorities) -> bytes:
    """The certificate (PEM) of the host of this LUC that has signed the notice; empty if none has."""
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
