"""How agents get certificates and secrets from each other, over their mutual TLS."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Iterable

from cryptography import x509

from lucos.actors import Message, address
from lucos.actors.message import node_of
from lucos.agent.cluster import pki
from lucos.agent.cluster.renewal.key_files import KeyFiles
from lucos.agent.cluster.renewal.messages import RENEWER, FetchSecret, KeyHandedOver, RenewCertificate
from lucos.agent.context import AgentContext
from lucos.errors import LucError, Refused, Unreachable

ASK_TIMEOUT_S = 5.0
ASKED_MAX = 6


class Exchange:
    """`keepers()` names the members of the registry. Only they get the key of an authority."""

    def __init__(
        self, agent: AgentContext, files: KeyFiles, keepers: Callable[[], Awaitable[Collection[str]]]
    ) -> None:
        self._agent = agent
        self._files = files
        self._keepers = keepers

    async def fetch(self, key: str, hosts: Iterable[str]) -> bytes:
        """The secret of a key, from the first of `hosts` that has it. Raises `Unreachable`."""
        return await self._ask(hosts, lambda call: FetchSecret(call, key), "no host hands it the new key")

    async def renew_certificate(self, authority: str, hosts: Iterable[str]) -> x509.Certificate:
        """Give this host a new key, and a certificate that it or one of `hosts` signs. Raises `LucError`."""
        old = self._files.certificate()
        key, key_text = pki.create_key()
        if signer := self._files.signers().get(authority):
            text = pki.renew_certificate(signer, old, key.public_key())
        else:
            own, request = self._files.secrets().certificate, pki.request_certificate(self._agent.node, key)
            text = await self._ask(
                hosts, lambda call: RenewCertificate(call, authority, own, request), "no host signs for it"
            )
        new = x509.load_pem_x509_certificate(text)
        if self._files.authorities().signer_of(new) != authority or new.public_key() != key.public_key():
            raise Refused("its new certificate is not one that the authority has made for it")
        if new.not_valid_after_utc.timestamp() < time.time() + pki.HOST_DAYS * 0.9 * 24 * 3600:
            raise Refused(
                f"its new certificate would end on {new.not_valid_after_utc:%Y-%m-%d}: a clock is wrong"
            )
        await asyncio.to_thread(self._files.replace_pair, text, key_text)
        return new

    async def _ask(self, hosts: Iterable[str], question: Callable[[int], Message], failure: str) -> bytes:
        whys = []
        for host in [host for host in dict.fromkeys(hosts) if host != self._agent.node][:ASKED_MAX]:
            try:
                answer = await self._agent.runtime.ask(address(host, RENEWER), question, ASK_TIMEOUT_S)
            except Unreachable:
                whys.append(f"{host} does not answer")
                continue
            assert isinstance(answer, KeyHandedOver)
            if not answer.error:
                return answer.content
            whys.append(f"{host}: {answer.error}")
        raise Unreachable(f"{failure} ({'; '.join(whys)})" if whys else failure)

    async def answer(self, message: FetchSecret | RenewCertificate, sender: str) -> None:
        host = node_of(sender)
        try:
            if not await self._agent.roster.knows(host):
                raise Refused(f"{host} is no member")
            if isinstance(message, FetchSecret):
                reply = KeyHandedOver(message.call_id, await self._secret(message.key, host))
            else:
                reply = KeyHandedOver(message.call_id, self._sign(message, host))
        except (LucError, OSError, ValueError) as error:
            reply = KeyHandedOver(message.call_id, error=str(error))
        self._agent.runtime.deliver(sender, reply, RENEWER)

    async def _secret(self, key: str, host: str) -> bytes:
        if secret := self._files.keyring().get(key):
            return secret
        signer = self._signer(key)
        if host not in await self._keepers():
            raise Refused(f"{host} does not keep the registry")
        return pki.key_text(signer.key)

    def _sign(self, message: RenewCertificate, host: str) -> bytes:
        old = x509.load_pem_x509_certificate(message.certificate)
        if pki.name_of(old) != host or not self._files.authorities().signer_of(old):
            raise Refused(f"that is not the certificate of {host}")
        return pki.renew_certificate(self._signer(message.authority), old, pki.read_request(message.request))

    def _signer(self, authority: str) -> pki.Authority:
        if signer := self._files.signers().get(authority):
            return signer
        raise Refused("it does not have that key")
