"""Two hosts renew their keys with a real etcd, which must go on letting them in."""

from __future__ import annotations

import asyncio
import ssl
import time
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any

import msgspec
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from lucos.actors.ports import REGISTRY
from lucos.actors.real.etcd.client import EtcdFailed
from lucos.actors.real.etcd.cluster import EtcdCluster
from lucos.agent.tables import TABLES
from lucos.api.web import authority_mark
from lucos.cluster import pki
from lucos.cluster.disk_service import certificates
from lucos.cluster.etcd.member import client_url, tls
from lucos.cluster.renewal import renewer
from lucos.cluster.renewal import status as status
from lucos.cluster.renewal.exchange import request_web_ca, request_web_certificate
from lucos.cluster.renewal.key_files import KeyFiles
from lucos.cluster.renewal.renewer import Renewer
from lucos.common.errors import Unreachable
from lucos.control.roster import Roster, named
from lucos.control.supervisor import ControllerSupervisor
from lucos.lab.processes import PATIENCE_S
from support.registry_hosts import Host, Hosts
from support.waiting import until


async def renewing(host: Any, stack: AsyncExitStack, events: list[str]) -> Renewer:
    """Give the host what else an agent offers, and start its part."""
    host.node = host.name
    host.roster = Roster(lambda question: host.runtime.ask(REGISTRY, question, 10.0), TABLES)
    own = KeyFiles(host.config.security).certificate()
    await host.get("registry")
    await host.roster.hold(host.name, named(own.public_key(), host.config.agent.listen, own))
    part = Renewer(host, host.registry_supervisor, lambda *_: None, lambda kind, _: events.append(kind))
    stack.push_async_callback(part.close)
    controllers = ControllerSupervisor(host, lambda kind, *_: events.append(kind))
    controllers.start(part)
    return part


def with_keyring(host: Host, keyring: Path) -> KeyFiles:
    own = host.authority_key.with_name("keyring")
    own.write_bytes(keyring.read_bytes())
    security = msgspec.structs.replace(host.config.security, keyring=str(own))
    host.config = msgspec.structs.replace(host.config, security=security)
    return KeyFiles(security)


def test_certificates_the_authority_and_the_keyring_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(renewer, "HURRIED_S", 3600.0)
    monkeypatch.setattr(renewer, "HURRY_S", 0.2)

    async def story(stack: AsyncExitStack) -> None:
        luc, events = Hosts(tmp_path), list[str]()
        stack.push_async_callback(luc.close)
        h1 = luc.add("h1")
        with monkeypatch.context() as years_ago:
            years_ago.setattr(pki, "HOST_DAYS", 1)
            h2 = luc.add("h2")
        keyring = pki.create_keyring(tmp_path / "keyring")
        first, second = with_keyring(h1, keyring), with_keyring(h2, keyring)
        old, old_keyring = second.secrets(), second.keyring()
        stolen, running = certificates(h2.config).load(ssl.Purpose.SERVER_AUTH), tls(h2.config)
        await h1.begin()
        h2.join(h1)
        await until(lambda: h2.keeps and bool(h2.copy()), "a copy of the registry")
        part = await renewing(h1, stack, events)
        await renewing(h2, stack, events)
        await until(lambda: "certificate.renewed" in events, "a new certificate")
        assert second.secrets().key != old.key

        await part.ask(authority=True)
        await until(lambda: "keys.changing" in events, "the first step")
        monkeypatch.setattr(status, "NAMED_MAX", 0)  # these hosts have no gossip
        announced, deadline_s = "", time.monotonic() + PATIENCE_S
        while not announced and time.monotonic() < deadline_s:
            with suppress(Unreachable):  # etcd restarts
                announced = (await part.state()).fingerprint
        await until(lambda: not old_keyring.keys() & {*first.keyring(), *second.keyring()}, "both changes")
        assert announced == authority_mark(
            first.signers()[first.authorities().used].certificate.public_bytes(Encoding.DER)
        )
        assert first.secrets().ca == second.secrets().ca
        assert old.ca not in first.secrets().ca
        assert first.signers().keys() == second.signers().keys() == {first.authorities().used}
        assert first.keyring() == second.keyring()

        monkeypatch.setattr(renewer.member, "keeps", lambda _: False)  # or h2 would fetch the key again
        h2.authority_key.unlink()
        web = x509.load_pem_x509_certificate(await request_web_certificate(h2, second))
        web.verify_directly_issued_by(
            x509.load_pem_x509_certificate(await request_web_ca(h2, pki.names_of(web)))
        )
        assert pki.names_of(web) == ("h2", h2.config.agent.listen)

        registry = [client_url(h1.config.agent.listen)]
        assert await asyncio.to_thread(EtcdCluster(registry, running, 60.0).members)
        stolen.load_verify_locations(h1.config.security.ca)
        with pytest.raises(EtcdFailed):
            await asyncio.to_thread(EtcdCluster(registry, stolen, 0.5).members)

    async def whole() -> None:
        async with AsyncExitStack() as stack:
            await story(stack)

    asyncio.run(whole())
