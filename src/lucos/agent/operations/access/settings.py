"""Operations that involve all hosts: enabling or disabling HTTPS, and reading the audit logs."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec
from cryptography import x509

from lucos.access import urls
from lucos.access.messages import WEB, AskAudit, AskWeb, WebTold
from lucos.access.records import read_records
from lucos.actors import address
from lucos.api import requests
from lucos.api.tls import server_context
from lucos.api.web import DOMAIN_PATTERN, AuditRow, WebHost, WebSettings, WebState
from lucos.cluster.renewal.exchange import request_web_ca
from lucos.common.errors import InputError, Refused
from lucos.common.plain import listed
from lucos.control.calls import Question, as_answered
from lucos.control.context import Context, Permission
from lucos.control.power_states import sleeping_hosts
from lucos.control.queries.trackers import all_hosts, warn_of_silent
from lucos.control.table import OwnerAccess, operation
from lucos.control.web_settings import SETTINGS
from lucos.hostnet.firewall.host_rules import HOST_PORTS

ANSWER_S = 100.0
"""A host answers when its server has started, or has failed to."""


@operation(requests.EnableWeb, needs=Permission.GOVERN, always_audited=True)
async def enable_web(context: Context, request: requests.EnableWeb) -> WebState:
    if (domain := request.domain.lower().strip(".")) and not re.match(DOMAIN_PATTERN, domain):
        raise InputError(f"{request.domain!r} is not a domain", hint="for h1.example.org, write example.org")
    if domain and not request.certificate:
        raise InputError(
            "the cluster's own certificates have no domain", hint="give --certificate and --key, too"
        )
    settings = WebSettings(request.port, request.all_addresses, request.certificate, request.key, domain)
    if settings.port in (*HOST_PORTS, *context.agent.sites.ports):
        raise InputError(f"hosts use the port {settings.port} among each other", hint="choose another --port")
    if settings.certificate or settings.key:
        if not (settings.certificate.startswith("/") and settings.key.startswith("/")):
            hint = "give --certificate and --key; they may name the same file"
            raise InputError("a certificate and its key need an absolute path each", hint=hint)
        await asyncio.to_thread(server_context, settings.certificate, settings.key)
        settings = await _with_names(context, settings)
    return await _set(context, settings)


@operation(requests.DisableWeb, needs=Permission.GOVERN, always_audited=True)
async def disable_web(context: Context, _: requests.DisableWeb) -> WebState:
    return await _set(context, None)


@operation(requests.WebStatus, needs=Permission.GOVERN, reads=True)
async def web_status(context: Context, _: requests.WebStatus) -> WebState:
    return await _state(context, (await read_records(context.agent, SETTINGS.prefix)).settings)


@operation(requests.WebCa, needs=Permission.GOVERN, reads=True)
async def web_ca(context: Context, _: requests.WebCa) -> str:
    settings = (await read_records(context.agent, SETTINGS.prefix)).settings
    if settings is None:
        raise Refused("the web UI is disabled", hint="luc web enable")
    if settings.certificate:
        raise Refused(
            f"the hosts serve {settings.certificate}", hint="import the CA that issued that certificate"
        )
    hosts = (await _state(context, settings)).hosts
    if missing := [host.node for host in hosts if not host.names]:
        why = "a host must serve HTTPS and run this release; see luc web show"
        await context.warn(context.agent.node, f"the CA certificate does not cover {listed(missing)}: {why}")
    return (
        await request_web_ca(context.agent, tuple(name for host in hosts for name in host.names))
    ).decode()


@operation(requests.WebHosts, needs=Permission.LOOK, owners=OwnerAccess.PUBLIC)
async def web_hosts(context: Context, _: requests.WebHosts) -> list[WebHost]:
    settings = (await read_records(context.agent, SETTINGS.prefix)).settings
    return urls.hosts_of(settings, await urls.read_addresses(context.agent)) if settings else []


@operation(requests.Audit, needs=Permission.GOVERN, reads=True)
async def audit(context: Context, request: requests.Audit) -> list[AuditRow]:
    rows: list[AuditRow] = []
    silent = []
    async for host, reply in _ask_all(context, partial(AskAudit, request=msgspec.json.encode(request)), []):
        if reply.error:
            silent.append(host)
        else:
            rows += msgspec.json.decode(reply.value, type=list[AuditRow])
            rows = sorted(rows, key=lambda row: row.time_s)[-request.limit :]
    await warn_of_silent(context.agent, sorted(silent), context.emit)
    return rows


async def _with_names(context: Context, settings: WebSettings) -> WebSettings:
    """Add the domain and the DNS names from the custom certificate to the settings."""
    me, names, addresses = context.agent.config.agent, list[str](), list[str]()
    with suppress(OSError, ValueError, x509.ExtensionNotFound):
        certificate = x509.load_pem_x509_certificate(Path(settings.certificate).read_bytes())
        valid = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        names += (name.lower() for name in valid.get_values_for_type(x509.DNSName))
        addresses += map(str, valid.get_values_for_type(x509.IPAddress))
    node = context.agent.node
    domain = settings.domain or urls.domain_in(names, node)
    wanted = [f"{node.lower()}.{domain}", f"*.{domain}"] if domain else [me.listen]
    if {*names, *addresses}.isdisjoint(wanted):
        why = f"{settings.certificate} is not valid for {wanted[0]}, so the web UI cannot fail over to {node}"
        await context.warn(node, f"{why}; use one that has each host's address, or its name in one domain")
    return msgspec.structs.replace(settings, domain=domain, names=tuple(it for it in names if "*" not in it))


async def _set(context: Context, settings: WebSettings | None) -> WebState:
    context.begin_step()
    await SETTINGS.update(context.agent, "", lambda _: settings)
    return await _state(context, settings)


async def _state(context: Context, settings: WebSettings | None) -> WebState:
    hosts = []
    asleep = await sleeping_hosts(context.agent)
    async for host, reply in _ask_all(context, AskWeb, [*asleep]):
        hosts.append(
            WebHost(host, "", reply.error) if reply.error else msgspec.json.decode(reply.value, type=WebHost)
        )
    return WebState(settings, sorted(hosts, key=lambda host: (host.node != context.agent.node, host.node)))


async def _ask_all(
    context: Context, question: Question[WebTold], but: list[str]
) -> AsyncIterator[tuple[str, WebTold]]:
    agent, silent = context.agent, WebTold(0, error="does not answer")
    hosts, unlisted = await all_hosts(agent)
    await warn_of_silent(agent, unlisted, context.emit)
    for host in sorted((await agent.roster.addresses()).keys() - {*hosts, *but}):
        yield host, silent
    questions = {host: (address(host, WEB), question) for host in hosts if host not in but}
    async for host, reply in as_answered(agent, questions, ANSWER_S):
        yield host, reply or silent
