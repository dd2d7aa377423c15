"""The server that admits new hosts. The inviting agent runs it while an invitation is valid."""

from __future__ import annotations

import asyncio
import ipaddress
import logging
import ssl
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import starmap
from pathlib import Path

import msgspec
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import Encoding

import lucos
from lucos.cluster import pki
from lucos.cluster.authorities import read_authorities
from lucos.cluster.etcd import known
from lucos.cluster.etcd.releases import refuse_too_old, releases_of
from lucos.cluster.etcd.state_file import known_voters
from lucos.cluster.join.former_cluster import former_luc
from lucos.cluster.join.protocol import (
    JOIN_REQUEST_BYTES_MAX,
    JOINING_OFFSET,
    Answer,
    Application,
    Greeting,
    JoinRequest,
    Membership,
    SiteAdmissions,
    refusal,
    signed_part,
)
from lucos.cluster.join.token import make_token
from lucos.common.errors import AlreadyExists, InputError, LucError, Refused
from lucos.common.jsonlines import encode_line
from lucos.common.releases import PREVIOUS_RELEASE, is_before
from lucos.common.retries import Attempts
from lucos.control.config import AgentConfig, RegistryConfig
from lucos.control.context import Caller
from lucos.control.roster import Invitation, Roster, named, taken
from lucos.model.events import EventKind
from lucos.model.host_port import at_port
from lucos.overlay import Member, MembershipSettings
from lucos.registry.releases import UPGRADED, release_of

VALID_S = 3600.0
CONNECTIONS_MAX = 32
TALK_S = 45.0
# A member that is demoted to a learner gets the CA key back after about 15 s.
CA_KEY_WAIT_S = 30.0
HANDSHAKE_S = 5.0
SEEDS_MAX = 5
RETRY_S = 5.0

log = logging.getLogger("lucos.joining")


class JoinServer:
    """Admits new hosts. `members()` lists the cluster's hosts; `note(kind, text, subject)` emits an event."""

    def __init__(
        self,
        config: AgentConfig,
        roster: Roster,
        members: Callable[[], Iterable[Member]],
        note: Callable[[EventKind, str, str], None],
        sites: SiteAdmissions | None = None,
    ) -> None:
        self._config = config
        self._sites = sites
        self._roster = roster
        self._members = members
        self._note = note
        self._folder = Path(config.security.ca).parent
        self._server: asyncio.Server | None = None
        self._closing: asyncio.TimerHandle | None = None
        self.opening: asyncio.Task[None] | None = None
        self._talks = 0
        self._inviters: dict[bytes, Caller] = {}
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._context.minimum_version = ssl.TLSVersion.TLSv1_3
        self._shown = b""
        self.port = config.agent.transport_port + JOINING_OFFSET

    @property
    def may_invite(self) -> bool:
        """Whether this host has the CA key."""
        return (self._folder / "ca.key").exists()

    async def invite(self, tags: tuple[str, ...] = (), inviter: Caller | None = None) -> str:
        """A new token, valid for `VALID_S` and any number of hosts; the server listens for as long.

        The key of the `inviter` stays in memory. Without it, root's login signs the `tags` of new sites.
        Raises `Refused` on a host without the CA key.
        """
        self._check_authority()
        if not (self._config.registry.managed or self._config.registry.etcd):
            raise Refused(
                f"the registry of {self._config.agent.node} is a file that only this machine can read",
                hint="luc cluster invite as root, without --socket, turns it into one that hosts share",
            )
        token = make_token(pki.read_authority(self._folder).certificate)
        now_s = time.time()
        invitation = Invitation(now_s + VALID_S, self._config.agent.node, token.authority.hex(), tags)
        await self._roster.invite(token.public, invitation, now_s)
        if inviter:
            self._inviters[token.public] = inviter
            asyncio.get_running_loop().call_later(VALID_S, self._inviters.pop, token.public)
        await self._open(VALID_S)
        return token.text()

    def start(self) -> None:
        """Resume listening after a restart, if an invitation of this host is still valid."""
        self.opening = asyncio.create_task(self._reopen())

    async def _reopen(self) -> None:
        while self.may_invite:
            try:
                until_s = await self._roster.last_invitation(self._config.agent.node)
                if until_s > time.time():
                    await self._open(until_s - time.time())
                return
            except LucError as error:
                log.info("cannot tell yet whether an invitation is valid: %s", error)
                await asyncio.sleep(RETRY_S)

    def close(self) -> None:
        if self.opening is not None:
            self.opening.cancel()
        if self._closing is not None:
            self._closing.cancel()
        if self._server is not None:
            self._server.close()
            self._server = None

    def load_certificate(self) -> None:
        """Load the current host certificate into the server's TLS context."""
        security = self._config.security
        self._context.load_cert_chain(security.certificate, security.key)
        shown = x509.load_pem_x509_certificate(Path(security.certificate).read_bytes())
        self._shown = shown.public_bytes(Encoding.DER)

    async def _open(self, for_s: float) -> None:
        if self._server is None:
            self.load_certificate()
            listen = self._config.agent.listen
            try:
                self._server = await asyncio.start_server(
                    self._accept,
                    listen,
                    self.port,
                    ssl=self._context,
                    ssl_handshake_timeout=HANDSHAKE_S,
                    limit=JOIN_REQUEST_BYTES_MAX,
                )
            except OSError as error:
                raise Refused(
                    f"cannot listen on {listen}, port {self.port}, for new hosts: {error.strerror}",
                    hint=f"ss -tlnp 'sport = :{self.port}' shows which program has the port",
                ) from None
            self.port = self._server.sockets[0].getsockname()[1]
        if self._closing is not None:
            self._closing.cancel()
        self._closing = asyncio.get_running_loop().call_later(for_s, self.close)

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._talks += 1
        try:
            if self._talks <= CONNECTIONS_MAX:
                async with asyncio.timeout(TALK_S):
                    await self._talk(reader, writer)
        except (OSError, TimeoutError, ValueError, asyncio.IncompleteReadError) as error:
            log.info("the connection of a joining host ended: %s", error)
        finally:
            self._talks -= 1
            writer.close()
            with suppress(OSError):
                await writer.wait_closed()

    async def _talk(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        node, ca = self._config.agent.node, Path(self._config.security.ca).read_text()
        former = former_luc(Path(self._config.agent.state_dir))
        writer.write(
            encode_line(
                Greeting(
                    node,
                    ca,
                    time.time(),
                    lucos.__version__,
                    former,
                    True,
                    witnesses=True,
                    sites=bool(self._sites),
                    source=(writer.get_extra_info("peername") or ("",))[0],
                )
            )
        )
        await writer.drain()
        line = await reader.readline()
        if not line:
            return
        try:
            answer = await self._answer(msgspec.json.decode(line, type=JoinRequest))
        except LucError as error:
            answer = refusal(error)
        except (msgspec.MsgspecError, RecursionError) as error:
            answer = refusal(InputError(f"not a request to join: {error}"))
        writer.write(encode_line(answer))
        await writer.drain()

    async def _answer(self, join_request: JoinRequest) -> Answer:
        tags = (await self._valid_invitation(join_request)).tags
        await self._have_authority()
        if join_request.autonomous and self._sites:
            inviter = self._inviters.get(join_request.invitation, Caller("root"))
            return Answer(welcome=await self._sites.admit_site(join_request.application, tags, inviter))
        application = msgspec.json.decode(join_request.application, type=Application)
        site = await self._sites.check_host(application) if self._sites else ""
        return Answer(msgspec.structs.replace(await self._admit(application), site=site))

    async def _admit(self, application: Application) -> Membership:
        node = application.node
        pki.check_name(node)
        public = pki.read_request(application.request.encode())
        _check_addresses(application)
        # Once all hosts are upgraded, the store has versions that the previous release would misread.
        oldest = PREVIOUS_RELEASE if await self._roster.older_than(UPGRADED) else UPGRADED
        if is_before(release_of(application.release, application.witness), oldest):
            raise Refused(
                f"LUC OS on {node} is too old for this cluster, whose data needs {oldest} or later",
                hint=f"install luc {lucos.__version__} on {node}, then join again",
            )
        self._check_members(application)
        await self._check_witnesses(application)
        staying = releases_of(member for member in self._members() if member.status != "left")
        if application.renews:
            if not await self._roster.knows(node):
                raise Refused(
                    f"{node} was removed from this cluster",
                    hint="luc cluster leave --force, then luc cluster join again",
                )
        elif application.nat:
            self._check_relaying()
        else:
            refuse_too_old(node, application.etcd, staying, sorted(known_voters(self._config)))
        # Claim the name before reading the key files: from here on, a key rotation waits for the new host.
        admitted_s = msgspec.UNSET if application.renews else time.time()
        with_role = partial(
            msgspec.structs.replace,
            witness=application.witness,
            release=application.release,
            admitted_s=admitted_s,
        )
        await self._roster.claim(node, with_role(named(public, application.addresses[0])))
        removal = (await self._roster.removals()).get(node)
        after_s = removal.time_s if removal else 0.0
        certificate = pki.sign_request(self._folder, public, node, application.addresses, after_s)
        holder = named(public, application.addresses[0], x509.load_pem_x509_certificate(certificate))
        await self._roster.hold(node, with_role(holder))
        self._note(EventKind.NODE_JOINED, f"{application.addresses[0]} got its certificate", node)
        return self._membership(certificate)

    async def _have_authority(self) -> None:
        """Wait for the CA key, which is absent while this host's role in the registry changes."""
        async for _ in Attempts(CA_KEY_WAIT_S / 100, CA_KEY_WAIT_S):
            if self.may_invite:
                break
        self._check_authority()

    def _check_authority(self) -> None:
        """Raise `Refused` without the CA key, which only registry members have."""
        if not self.may_invite:
            me = self._config.agent
            others = [voter for voter in sorted(known_voters(self._config)) if voter != me.node]
            raise Refused(
                f"{me.node} is a witness, which has no CA key and cannot invite"
                if me.witness
                else f"{me.node} is not a registry member, and only those can invite",
                hint=f"type luc cluster invite on {' or '.join(others) or 'another host'}",
            )

    async def _valid_invitation(self, join_request: JoinRequest) -> Invitation:
        signed = signed_part(self._shown, join_request.application)
        hint = f"luc cluster invite on {self._config.agent.node} prints a new join command"
        try:
            Ed25519PublicKey.from_public_bytes(join_request.invitation).verify(join_request.signature, signed)
        except (InvalidSignature, ValueError):
            raise Refused("the token does not prove an invitation", hint=hint) from None
        invitation = await self._roster.invitation(join_request.invitation)
        if invitation is None:
            raise Refused("this cluster knows no invitation with this token", hint=hint)
        late_s = time.time() - invitation.until_s
        if late_s > 0:
            raise Refused(f"the token expired {late_s / 60:.0f} minutes ago", hint=hint)
        # A removed host may know the token, and could rewrite the CA fingerprint in it.
        if invitation.authority not in ("", read_authorities(self._config.security.ca).used):
            raise Refused("the cluster has changed its CA since the token was made", hint=hint)
        return invitation

    def _check_members(self, application: Application) -> None:
        """Refuse a name or address that a member has. The roster lacks hosts that were set up by hand."""
        for member in self._members():
            same_address = member.address == application.addresses[0]
            if member.node == application.node and member.status != "left" and not same_address:
                raise taken(member.node, member.address)
            if same_address and member.present and member.node != application.node:
                raise AlreadyExists(
                    f"{member.node} is a member and has the address {member.address}, too",
                    hint="--listen ADDRESS gives this host another one",
                )

    async def _check_witnesses(self, application: Application) -> None:
        """Allow one witness, and only where it has a vote."""
        node, hosts = application.node, await self._roster.hosts()
        witness = next((name for name, host in hosts.items() if host.witness), "")
        if witness and bool(application.witness) != (node == witness):
            raise Refused(
                f"this cluster has the witness {witness} already",
                hint=f"luc cluster leave on {witness}, or luc host rm {witness}, takes it out",
            )
        if not application.witness or application.renews:
            return
        if not self._config.registry.managed:
            raise Refused(
                "a witness would have no vote: this cluster uses an external etcd",
                hint="add a member to that etcd instead",
            )

    def _check_relaying(self) -> None:
        """Refuse a host behind NAT that some member could not reach."""
        members, me = [m for m in self._members() if m.status != "left"], self._config.agent
        if ":" in me.listen:
            raise Refused(
                f"{me.node} cannot relay: its cluster has IPv6 addresses", hint="join without --nat"
            )
        if len(members) >= (most := MembershipSettings().view_max):
            raise Refused(
                f"a cluster with hosts behind NAT has at most {most} hosts", hint="join without --nat"
            )

    def _membership(self, certificate: bytes) -> Membership:
        config = self._config
        others = [each for each in self._members() if each.present and each.node != config.agent.node]
        places = [(config.agent.listen, config.agent.membership_port)]
        places += [(each.address, each.membership_port) for each in others[: SEEDS_MAX - 1]]
        return Membership(
            certificate.decode(),
            Path(config.security.ca).read_text(),
            Path(config.security.keyring).read_text(),
            tuple(starmap(at_port, places)),
            RegistryConfig(etcd=config.registry.etcd, managed=config.registry.managed),
            known(config) if config.registry.managed else None,
            config.images.stores,
            config.images.replicas,
        )


def _check_addresses(application: Application) -> None:
    hint = "--listen ADDRESS names an address that other hosts reach"
    if not 1 <= len(application.addresses) <= 8:
        raise InputError("a new host needs 1 to 8 addresses", hint=hint)
    for address in application.addresses:
        try:
            read = ipaddress.ip_address(address)
        except ValueError as error:
            raise InputError(str(error), hint=hint) from None
        if read.is_unspecified or read.is_multicast or read.is_link_local:
            raise InputError(f"{address} is not an address of a host", hint=hint)
