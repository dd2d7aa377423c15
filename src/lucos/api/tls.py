"""The TLS settings of the HTTPS server."""

from __future__ import annotations

import os
import ssl

from lucos.common.errors import InputError


def server_context(certificate: str, key: str) -> ssl.SSLContext:
    """Raises `InputError` if the files cannot be used."""

    def no_password() -> str:
        raise InputError(f"{key} needs a password", hint="openssl pkey -in KEY -out NEW writes one without")

    for path in (certificate, key):
        if not os.path.isfile(path):
            hint = "each host needs it, outside of home and temporary folders, which its agent does not see"
            raise InputError(f"there is no file {path}", hint=hint)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION
    try:
        context.load_cert_chain(certificate, key, no_password)
    except OSError as error:
        if getattr(error, "reason", "") in ("KEY_VALUES_MISMATCH", "NO_CERTIFICATE_ASSIGNED"):
            raise InputError(f"{key} is not the key of {certificate}") from None
        hint = "both must be PEM files; the certificate comes before those of its chain"
        raise InputError(f"cannot read {certificate} with {key}: {error.strerror}", hint=hint) from None
    return context
