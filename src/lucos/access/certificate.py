"""The short-lived certificate of this host's HTTPS server."""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from pathlib import Path

from cryptography import x509

from lucos.cluster import pki
from lucos.cluster.renewal.exchange import request_web_certificate
from lucos.cluster.renewal.key_files import KeyFiles
from lucos.common.atomic_files import write_durably
from lucos.common.clock import unix_s
from lucos.common.errors import LucError
from lucos.control.agent import AgentContext

RENEW_BEFORE_S = 30 * 86_400.0
FALL_BACK_BEFORE_S = 86_400.0

log = logging.getLogger("lucos.web")


class WebCertificate:
    """One file holds the certificate and its key, so both change atomically.

    If no host can sign, the host certificate is the fallback: all clients but Apple's accept it.
    """

    def __init__(self, agent: AgentContext) -> None:
        self._agent = agent
        self._files = KeyFiles(agent.config.security)
        self._path = Path(agent.config.agent.state_dir, "web.pem")
        self.trouble = ""

    def names(self) -> tuple[str, ...]:
        return pki.names_of(self._files.certificate())

    def pair(self) -> tuple[str, str]:
        """The paths of the certificate and the key to serve."""
        security = self._agent.config.security
        if self._remaining_s() < FALL_BACK_BEFORE_S:
            return security.certificate, security.key
        return str(self._path), str(self._path)

    async def renew_if_due(self) -> None:
        try:
            if self._remaining_s() < RENEW_BEFORE_S:
                pem = await request_web_certificate(self._agent, self._files)
                await asyncio.to_thread(write_durably, self._path, pem)
            self.trouble = ""
        except (LucError, OSError, ValueError) as error:
            if not self.trouble:
                log.warning("cannot renew the web certificate: %s", error)
            self.trouble = f"cannot renew the web certificate, which Safari needs: {error}"

    def _remaining_s(self) -> float:
        """0 if the certificate is missing, or differs from the host certificate in its CA or its names."""
        with suppress(OSError, ValueError):
            web, host = x509.load_pem_x509_certificate(self._path.read_bytes()), self._files.certificate()
            signer_of = self._files.authorities().signer_of
            matches = (signer_of(web), pki.names_of(web)) == (signer_of(host), pki.names_of(host))
            if matches and web.not_valid_before_utc.timestamp() <= unix_s():
                return web.not_valid_after_utc.timestamp() - unix_s()
        return 0.0
