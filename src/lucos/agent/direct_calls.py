"""Answers the calls of `lucos.hosts.calls`."""

from __future__ import annotations

import logging

import msgspec
from cryptography import x509

from lucos.api.answers import Invitation
from lucos.cluster import pki
from lucos.cluster.disk_service import storage_address
from lucos.cluster.etcd.state_file import known_voters
from lucos.cluster.etcd.supervisor import RegistrySupervisor
from lucos.cluster.join.revocation import Exclusion
from lucos.cluster.join.server import VALID_S, JoinServer
from lucos.cluster.renewal.key_files import KeyFiles
from lucos.common.errors import InputError, LucError, Refused, Unreachable
from lucos.common.jsonlines import Failure
from lucos.control.components import AgentComponents
from lucos.control.config import TRANSPORT_PORT
from lucos.control.context import Caller
from lucos.control.queries.trackers import member_of
from lucos.control.roster import NAMES, named
from lucos.hosts.calls import PREFIX, Certify, ExpectVoter, Invite, Reply, address_taken, call
from lucos.model.host_port import at_port, is_address
from lucos.power.bmc.drivers import UseBmc, use_here

log = logging.getLogger("lucos.hosts")


Call = Certify | ExpectVoter | Invite | UseBmc


async def answer(agent: AgentComponents, caller: str, question: bytes) -> bytes:
    try:
        asked = msgspec.json.decode(question.removeprefix(PREFIX), type=Call)
        reply = Reply(await _content(agent, caller, asked))
    except LucError as error:
        reply = Reply(failure=Failure.of(error))
    except (msgspec.MsgspecError, ValueError) as error:
        reply = Reply(failure=Failure.of(InputError(f"{agent.node} cannot read the request: {error}")))
    return msgspec.json.encode(reply)


async def _content(agent: AgentComponents, caller: str, question: Call) -> bytes:
    match question:
        case Certify():
            return await _certify(agent, caller, question)
        case ExpectVoter(address):
            if is_address(address) and caller in known_voters(agent.config):
                agent.services[RegistrySupervisor].expect(caller, address)
            return b""
        case UseBmc():
            return await use_here(question, agent.config.agent.listen)
        case Invite():
            if (host := await NAMES.get(agent, caller)) is None or host.witness:
                raise Refused(f"{caller} cannot invite", hint=f"type luc cluster invite on {agent.node}")
            return msgspec.json.encode(await invite_here(agent))


async def _certify(agent: AgentComponents, caller: str, question: Certify) -> bytes:
    files, hosts = KeyFiles(agent.config.security), await agent.roster.hosts()
    old, holder = x509.load_pem_x509_certificate(question.certificate), hosts.get(caller)
    authority = files.authorities().signer_of(old)
    if not (holder and authority and pki.name_of(old) == caller):
        raise Refused(f"that is not the certificate of the member {caller}", hint="luc doctor says more")
    if why := agent.services[Exclusion].objection(question.certificate):
        raise Refused(why)
    taken = [(node, host.address) for node, host in hosts.items()]
    taken += [(member.node, storage_address(member)) for member in agent.members() if member.present]
    for node, address in taken:
        if node != caller and address in question.addresses:
            raise address_taken(address, node)
    if (signer := files.signers().get(authority)) is None:
        raise Unreachable(f"{agent.node} does not have the CA key")
    text = pki.readdress_certificate(signer, old, question.addresses)
    # The removal of a host revokes only the recorded serial numbers.
    serials = named(old.public_key(), "", x509.load_pem_x509_certificate(text)).serials
    if not await agent.roster.report(caller, msgspec.structs.replace(holder, serials=serials)):
        raise Unreachable(f"the record of {caller} has just changed")
    return text


async def invite_host(agent: AgentComponents) -> Invitation:
    """A host without the CA key gets the invitation from a voter. A witness cannot invite."""
    if not (agent.services[JoinServer].may_invite or agent.config.agent.witness):
        for voter in known_voters(agent.config):
            if (member := await member_of(agent, voter)) and member.present and not member.witness:
                try:
                    place = at_port(member.address, member.transport_port)
                    return msgspec.json.decode(
                        await call(agent.config, voter, place, Invite()), type=Invitation
                    )
                except LucError as error:
                    log.info("%s does not invite: %s", voter, error)
    return await invite_here(agent)


async def invite_here(
    agent: AgentComponents, tags: tuple[str, ...] = (), inviter: Caller | None = None
) -> Invitation:
    me, token = agent.config.agent, await agent.services[JoinServer].invite(tags, inviter)
    place = me.listen if me.transport_port == TRANSPORT_PORT else at_port(me.listen, me.transport_port)
    return Invitation(me.node, place, token, VALID_S, me.site)
