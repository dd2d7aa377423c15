"""Key rotation in the agent: performs this host's steps, reports progress, and advances the rotation."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress

from msgspec.structs import replace

from lucos.actors import address
from lucos.actors.real import Secrets
from lucos.actors.real.etcd.client import EtcdFailed
from lucos.api.answers import KeyState
from lucos.cluster import pki
from lucos.cluster.authorities import parse_authorities
from lucos.cluster.etcd import member
from lucos.cluster.etcd.supervisor import RegistrySupervisor
from lucos.cluster.join.removal_notice import make_notice
from lucos.cluster.join.token import fingerprint
from lucos.cluster.renewal import plan
from lucos.cluster.renewal.exchange import (
    RENEWER,
    Exchange,
    FetchSecret,
    KeysStepped,
    RenewCertificate,
    SignWebCa,
    holders,
)
from lucos.cluster.renewal.key_files import KeyFiles, key_id
from lucos.cluster.renewal.plan import Change, Duty, HostKeys, Kind, Renewal
from lucos.cluster.renewal.record import Read, read_renewal, with_due
from lucos.cluster.renewal.status import key_state
from lucos.cluster.site_entry import publish_authorities
from lucos.common.clock import now_s, unix_s
from lucos.common.errors import LucError, Refused, Unreachable
from lucos.control.agent import AgentContext
from lucos.control.calls import Handlers
from lucos.control.controller import Controller
from lucos.control.maintenance import Work, check_may_start
from lucos.control.queries.trackers import without_witness
from lucos.control.roster import Progress, named
from lucos.model.events import EventKind

POLL_S = 10.0
# For HURRIED_S after a step starts, hosts with pending work poll every HURRY_S.
HURRY_S = 0.5
HURRIED_S = 60.0
# Upper limit of the back-off between failed certificate renewals.
RETRY_MAX_S = 3600.0
# An action that has failed for this long is reported in `Progress.trouble`.
TROUBLE_S = 30.0

log = logging.getLogger("lucos.keys")


class Renewer(Controller):
    """Renews the host certificate, and takes part in key rotations.

    `use(secrets, keyring)` is called whenever the key files change.
    """

    name = "key-renewal"
    period_s = POLL_S

    def __init__(
        self,
        agent: AgentContext,
        supervisor: RegistrySupervisor,
        use: Callable[[Secrets, list[bytes]], None],
        note: Callable[[EventKind, str], None],
    ) -> None:
        super().__init__()
        self._agent, self._supervisor, self._config = agent, supervisor, agent.config
        self._use, self._note = use, note
        self._files = KeyFiles(agent.config.security)
        self._exchange = Exchange(agent, self._files, supervisor.voters)
        self._in_use: tuple[Secrets, list[bytes]] | None = None
        self._reported: tuple[int, Progress] | None = None
        self._number = -1
        self._hurried_s = now_s() + HURRIED_S
        self._failing_s: float | None = None
        self._retry_s, self._tried_s = 0.0, 0.0

    def start(self) -> None:
        super().start()
        for_keys: Handlers = dict.fromkeys((FetchSecret, RenewCertificate, SignWebCa), self._exchange.answer)
        self.listen(self._agent, RENEWER, {KeysStepped: self._stepped, **for_keys})

    def hurry(self) -> None:
        """Tell all hosts to read the rotation record now."""
        for host in self._agent.present():
            self._agent.runtime.deliver(address(host, RENEWER), KeysStepped(), RENEWER)

    async def state(self) -> KeyState:
        return await key_state(self._agent)

    def certificate_left_s(self) -> float:
        return self._files.certificate().not_valid_after_utc.timestamp() - unix_s()

    def notice(self, node: str, time_s: float) -> bytes:
        """A signed removal notice that `node` can still verify after later key rotations."""
        return make_notice(self._files.secrets(), node, time_s)

    async def ask(self, *, authority: bool) -> None:
        """Request a gossip key rotation, preceded by a CA rotation if `authority` is set."""
        if authority and not self._config.registry.managed:
            raise Refused(
                "this cluster does not manage its registry, and cannot make it trust another CA",
                hint="without --authority, the gossip key changes",
            )
        await check_may_start(self._agent, Work.ROTATION)
        while True:
            read = await read_renewal(self._agent)
            asked = plan.ask(read.renewal, Kind.AUTHORITY if authority else Kind.MEMBERSHIP)
            if await read.write(replace(asked, membership_s=unix_s())):
                return self.hurry()

    def _stepped(self, _message: KeysStepped, _sender: str) -> None:
        self._hurried_s = now_s() + HURRIED_S
        self.wake()

    # --- rounds -------------------------------------------------------------------------------------------

    async def step(self) -> None:
        # Certificate first: with an expired one, the host cannot reach the registry.
        calm = await self._attempt(self._keep_certificate())
        calm &= await self._attempt(self._round())
        self.period_s = HURRY_S if not calm and now_s() < self._hurried_s else POLL_S

    async def _attempt(self, work: Awaitable[bool]) -> bool:
        try:
            return await work
        except (LucError, EtcdFailed, OSError, ValueError) as error:
            log.info("keys: %s", error)
            return False

    def _load(self) -> None:
        now = self._files.secrets(), [*self._files.keyring().values()]
        if now != self._in_use:
            self._use(*now)
            self._in_use = now

    async def _keep_certificate(self) -> bool:
        """Renew the certificate if it is due. Returns True if no renewal was due."""
        self._load()
        left_s = self.certificate_left_s()
        if left_s > plan.CERTIFICATE_LEFT_S:
            self._retry_s = 0.0
            return True
        if now_s() < self._tried_s + self._retry_s:
            return False
        if holders(self._agent) or self._files.signers():
            self._retry_s = min(2 * self._retry_s + 1.0, max(left_s / 20, 1.0), RETRY_MAX_S)
            self._tried_s = now_s()
            await self._certify(self._files.authorities().used)
        return False

    async def _certify(self, authority: str, *first: str) -> None:
        new = await self._exchange.renew_certificate(authority, holders(self._agent, *first))
        self._load()
        self._note(EventKind.CERTIFICATE_RENEWED, f"valid until {new.not_valid_after_utc:%Y-%m-%d}")

    async def _round(self) -> bool:
        """Perform this host's part of the current rotation step. Returns True if no work is pending."""
        read = await read_renewal(self._agent)
        renewal = read.renewal
        if renewal.number != self._number:
            self._number, self._failing_s = renewal.number, None
            self._hurried_s = now_s() + HURRIED_S
        leads = self._leads()
        if leads and await self._lead(read):
            return False
        if renewal.change:
            progress = await self._take_part(read, renewal.change)
        else:
            progress = Progress()
            await self._keep_authority_key()
        await self._report(progress, again=renewal.change is not None)
        if leads:
            return renewal.change is None
        return renewal.change is None or progress.step == renewal.number

    async def _report(self, progress: Progress, *, again: bool) -> None:
        certificate = self._files.certificate()
        if again or self._reported != (certificate.serial_number, progress):
            mine = named(certificate.public_key(), self._config.agent.listen, certificate)
            if await self._agent.roster.report(self._agent.node, replace(mine, progress=progress)):
                self._reported = certificate.serial_number, progress

    # --- this host's duties -------------------------------------------------------------------------------

    def _host_keys(self, change: Change) -> HostKeys:
        if change.kind is Kind.MEMBERSHIP:
            keyring = self._files.keyring()
            return HostKeys((*keyring,), keyring)
        own = self._files.authorities()
        return HostKeys(
            (*own.certificates,),
            self._files.signers(parse_authorities(change.certificates.encode())),
            own.signer_of(self._files.certificate()),
            member.accepted(self._config) if member.keeps(self._config) else None,
            self._config.agent.witness,
        )

    async def _take_part(self, read: Read, change: Change) -> Progress:
        try:
            for _ in range(len(change.accepted) + len(Duty)):
                has = self._host_keys(change)
                self._load()
                if (duty := plan.duty(change, has)) is None:
                    return Progress(read.renewal.number)
                done = await self._do(duty, read, change, has)
                self._failing_s = None
                if not done:
                    break
        except (LucError, EtcdFailed, OSError, ValueError) as error:
            log.info("keys: %s", error)
            self._failing_s = self._failing_s or now_s()
            if now_s() > self._failing_s + TROUBLE_S:
                return Progress(trouble=str(error))
        return Progress()

    async def _do(self, duty: Duty, read: Read, change: Change, has: HostKeys) -> bool:
        """Perform one rotation action. Returns False if it has to wait."""
        match duty:
            case Duty.FETCH:
                try:
                    secret = await self._exchange.fetch(
                        plan.missing(change, has)[0], holders(self._agent, change.maker)
                    )
                except Unreachable:
                    hosts, voters = await self._agent.roster.progress(), await self._supervisor.voters()
                    if not plan.is_lost(change, self._agent.node, has, hosts, voters):
                        raise
                    await read.write(plan.ask(read.renewal, change.kind))
                    return False
                await self._add_secret(change.kind, secret)
            case Duty.WRITE:
                await self._write(change)
            case Duty.CERTIFY:
                await self._certify(change.wanted, change.maker)
            case Duty.RESTART:
                waiting = plan.awaited(read.renewal, await self._steps())
                answers = await self._supervisor.answering()
                if not plan.may_restart(self._agent.node, answers, waiting):
                    if silent := [host for host, answered in answers.items() if not answered]:
                        raise Unreachable(f"it waits for the registry's member on {', '.join(silent)}")
                    return False
                await self._supervisor.restart(change.accepted)
        return True

    async def _write(self, change: Change) -> None:
        if change.kind is Kind.MEMBERSHIP:
            keyring = self._files.keyring()
            await asyncio.to_thread(self._files.write_keyring, [keyring[key] for key in change.accepted])
            return
        authorities = parse_authorities(change.certificates.encode())
        async with self._supervisor.changing:
            await asyncio.to_thread(self._files.accept_authorities, authorities, change.accepted)

    async def _add_secret(self, kind: Kind, secret: bytes) -> None:
        if kind is Kind.MEMBERSHIP:
            await asyncio.to_thread(self._files.write_keyring, [*self._files.keyring().values(), secret])
            return
        async with self._supervisor.changing:
            if member.holds_ca_key(self._config):
                await asyncio.to_thread(self._files.add_authority_key, secret)

    async def _keep_authority_key(self) -> None:
        """Fetch the active CA's key if it is missing, as on a host that joined etcd during a rotation."""
        used = self._files.authorities().used
        if (
            self._config.registry.managed
            and member.holds_ca_key(self._config)
            and used not in self._files.signers()
        ):
            with suppress(Unreachable):
                secret = await self._exchange.fetch(
                    used, without_witness(self._agent, holders(self._agent))[:1]
                )
                await self._add_secret(Kind.AUTHORITY, secret)

    # --- advancing the rotation ---------------------------------------------------------------------------

    def _leads(self) -> bool:
        """Whether this host advances rotations. Several hosts may, since they write by compare-and-swap."""
        if self._config.registry.managed:
            return member.holds_ca_key(self._config)
        return self._agent.node == self._agent.present()[0]

    async def _steps(self) -> dict[str, int]:
        return {
            host: answer.step if answer else 0
            for host, answer in (await self._agent.roster.progress()).items()
        }

    async def _lead(self, read: Read) -> bool:
        """Start or advance a rotation. Returns whether the record has changed."""
        old = await with_due(self._agent, read)
        if kind := plan.to_begin(old):
            await self._begin(read, old, kind)
            return True
        new = plan.advance(old, await self._steps()) if old.change else old
        if new == read.renewal and (read.record or not self._config.registry.managed):
            return False
        if new.change != old.change and not await publish_authorities(self._agent):
            return False
        if await read.write(new) and old.change and new.change != old.change:
            self._tell(old.change.kind, new.change)
        return True

    async def _begin(self, read: Read, old: Renewal, kind: Kind) -> None:
        me = self._agent.node
        if kind is Kind.MEMBERSHIP:
            secret = os.urandom(pki.KEY_BYTES)
            new = plan.begin(old, kind, (*self._files.keyring(),), key_id(secret), me)
        else:
            own = (
                parse_authorities(old.change.certificates.encode())
                if old.change
                else self._files.authorities()
            )
            made = pki.next_authority(own.certificates[own.used])
            secret, name = pki.key_text(made.key), fingerprint(made.certificate).hex()
            new = plan.begin(old, kind, (*own.certificates,), name, me)
            assert new.change
            text = own.with_new(made.certificate).text(new.change.accepted).decode()
            new = replace(new, change=replace(new.change, certificates=text))
        # Write the record first. A crash in between loses the secret, and the rotation restarts.
        if await read.write(new):
            await self._add_secret(kind, secret)
            self._tell(kind, new.change)

    def _tell(self, kind: Kind, change: Change | None) -> None:
        if change:
            self._note(EventKind.KEYS_CHANGING, f"the {kind.label} changes: {change.step}")
        else:
            self._note(
                EventKind.KEYS_CHANGED, f"the {kind.label} has changed, and no host accepts the old one"
            )
        self.hurry()
