"""How agents get certificates and secrets from each other, over their mutual TLS."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable

from cryptography import x509

from lucos.actors import Ask, Fallible, Message, address
from lucos.actors.message import node_of
from lucos.cluster import pki
from lucos.cluster.etcd.state_file import known_voters
from lucos.cluster.renewal.key_files import KeyFiles
from lucos.common.clock import unix_s
from lucos.common.errors import LucError, OperationFailed, Refused, Unreachable
from lucos.control.agent import AgentContext
from lucos.control.calls import NoAnswer, Question, call

ASK_TIMEOUT_S = 5.0
ASKED_MAX = 6
_NO_SIGNER = "no host with the CA's key signs"

RENEWER = "key-renewer"


class KeysStepped(Message, frozen=True):
    """The record of the renewal has changed: read it now."""


class FetchSecret(Ask["KeyHandedOver"], frozen=True):
    """Ask for the secret of a key, by its id."""

    key: str


class RenewCertificate(Ask["KeyHandedOver"], frozen=True):
    """Ask `authority` for a successor of the sender's `certificate`.

    `web` asks for a web certificate instead.
    """

    authority: str
    certificate: bytes
    request: bytes
    web: bool = False


class SignWebCa(Ask["KeyHandedOver"], frozen=True):
    """Ask for a root certificate of `authority` that is limited to `names`."""

    authority: str
    names: tuple[str, ...]


class KeyHandedOver(Fallible, frozen=True):
    """The secret or the certificate, unless there is an `error`."""

    content: bytes = b""


class Exchange:
    """Requests and serves keys and certificates. Only registry members get a CA key, except a witness."""

    def __init__(
        self, agent: AgentContext, files: KeyFiles, voters: Callable[[], Awaitable[Collection[str]]]
    ) -> None:
        self._agent = agent
        self._files = files
        self._voters = voters

    async def fetch(self, key: str, hosts: Iterable[str]) -> bytes:
        """Fetch the secret with the id `key` from the first of `hosts` that has it. Raises `Unreachable`."""
        return await _ask(self._agent, hosts, lambda c: FetchSecret(c, key), "no host hands it the new key")

    async def renew_certificate(self, authority: str, hosts: Iterable[str]) -> x509.Certificate:
        """Install a new host key and certificate, signed locally or by one of `hosts`. Raises `LucError`."""
        old = self._files.certificate()
        key, key_text = pki.create_key()
        if signer := self._files.signers().get(authority):
            text = pki.renew_certificate(signer, old, key.public_key())
        else:
            own, request = self._files.secrets().certificate, pki.request_certificate(self._agent.node, key)
            text = await _ask(
                self._agent,
                hosts,
                lambda c: RenewCertificate(c, authority, own, request),
                "no host signs for it",
            )
        new = x509.load_pem_x509_certificate(text)
        if self._files.authorities().signer_of(new) != authority or new.public_key() != key.public_key():
            raise Refused("the new certificate is not from the expected CA, or not for this host's key")
        if new.not_valid_after_utc.timestamp() < unix_s() + pki.HOST_DAYS * 0.9 * 24 * 3600:
            raise Refused(
                f"its new certificate would end on {new.not_valid_after_utc:%Y-%m-%d}: a clock is wrong"
            )
        await asyncio.to_thread(self._files.replace_pair, text, key_text)
        return new

    async def answer(self, message: FetchSecret | RenewCertificate | SignWebCa, sender: str) -> KeyHandedOver:
        host = node_of(sender)
        if not await self._agent.roster.knows(host):
            raise Refused(f"{host} is no member")
        try:
            if isinstance(message, FetchSecret):
                content = await self._secret(message.key, host)
            elif isinstance(message, SignWebCa):
                content = pki.web_authority(self._signer(message.authority), message.names)
            else:
                content = self._sign(message, host)
        except (OSError, ValueError) as error:
            raise OperationFailed(str(error)) from error
        return KeyHandedOver(message.call_id, content)

    async def _secret(self, key: str, host: str) -> bytes:
        if secret := self._files.keyring().get(key):
            return secret
        signer = self._signer(key)
        if host not in await self._voters():
            raise Refused(f"{host} is not a registry member")
        if host in await self._agent.roster.witnesses():
            raise Refused(f"{host} is a witness, which gets no CA key")
        return pki.key_text(signer.key)

    def _sign(self, message: RenewCertificate, host: str) -> bytes:
        old = x509.load_pem_x509_certificate(message.certificate)
        if pki.name_of(old) != host or not self._files.authorities().signer_of(old):
            raise Refused(f"that is not the certificate of {host}")
        sign = pki.web_certificate if message.web else pki.renew_certificate
        return sign(self._signer(message.authority), old, pki.read_request(message.request))

    def _signer(self, authority: str) -> pki.Authority:
        if signer := self._files.signers().get(authority):
            return signer
        raise Refused("it does not have that key")


def holders(agent: AgentContext, *first: str) -> list[str]:
    """The other hosts, in the order in which they are likely to have a secret."""
    present = [host for host in agent.present() if host != agent.node]
    voters = [*known_voters(agent.config)]
    return [host for host in (*first, *voters, *present) if host in present or not agent.whole]


async def request_web_certificate(agent: AgentContext, files: KeyFiles) -> bytes:
    """A new web certificate and its key as PEM text, from the CA of the host certificate."""
    host, (key, key_text) = files.certificate(), pki.create_key()
    authority = files.authorities().signer_of(host)
    if signer := files.signers().get(authority):
        return pki.web_certificate(signer, host, key.public_key()) + key_text
    own, request = files.secrets().certificate, pki.request_certificate(agent.node, key)
    text = await _ask(
        agent,
        holders(agent),
        lambda c: RenewCertificate(c, authority, own, request, web=True),
        _NO_SIGNER,
    )
    new = x509.load_pem_x509_certificate(text)
    if not 0 <= unix_s() - new.not_valid_before_utc.timestamp() < 86_400:
        raise Refused("the clocks of this host and of the host with the CA's key differ")
    return text + key_text


async def request_web_ca(agent: AgentContext, names: tuple[str, ...]) -> bytes:
    """The root certificate for browsers, limited to `names`, as PEM text."""
    files = KeyFiles(agent.config.security)
    authority = files.authorities().used
    if signer := files.signers().get(authority):
        return pki.web_authority(signer, names)
    return await _ask(agent, holders(agent), lambda c: SignWebCa(c, authority, names), _NO_SIGNER)


async def _ask(
    agent: AgentContext, hosts: Iterable[str], question: Question[KeyHandedOver], failure: str
) -> bytes:
    whys = []
    for host in [host for host in dict.fromkeys(hosts) if host != agent.node][:ASKED_MAX]:
        try:
            return (await call(agent, address(host, RENEWER), question, ASK_TIMEOUT_S)).content
        except NoAnswer:
            whys.append(f"{host} does not answer")
        except LucError as error:
            whys.append(f"{host}: {error.message}")
    raise Unreachable(f"{failure} ({'; '.join(whys)})" if whys else failure)
