"""Carries a user's TCP connection from the agent's socket to the host of a VM.

That host connects from its own address in the VE's network. So the connection survives a migration, and the
VM needs no uplink.
"""

from __future__ import annotations

import asyncio
import errno
import os
from contextlib import suppress
from functools import partial

import msgspec

from lucos.common.errors import InputError, OperationFailed, Refused, Unreachable
from lucos.common.streams import ByteStream, SocketStream, closed_on_error, pump
from lucos.control.calls import call
from lucos.control.components import AgentComponents
from lucos.environments.records.spans import SPANS
from lucos.hostnet.links import host_device
from lucos.hostnet.vm_connections import connect
from lucos.model import Interface
from lucos.model.ve.network import TcpPort
from lucos.networks.messages import NETWORKS, Enter, Exit
from lucos.sites.networks.peers import grant_of

CALL = "call"
SPAN_S, ENTER_S, CONNECT_S = 2.0, 15.0, 5.0
# After the caller has closed its side, the connection ends if the VM is silent for this long.
SILENCE_S = 600.0


class Called(msgspec.Struct, frozen=True):
    """The VM and the port that its host connects to."""

    vm: str
    interface: Interface
    port: TcpPort


async def call_from(agent: AgentComponents, node: str, called: Called) -> ByteStream:
    """Connect to the VM through its host `node`."""
    if node == agent.node:
        return await call_here(agent, called)
    tunnel = await agent.transport.tunnel(node, CALL, msgspec.json.encode(called).decode())
    async with closed_on_error(tunnel):
        if not await tunnel.read():
            raise Unreachable(f"{node} closed the connection", hint="luc events shows what happened there")
    return tunnel


async def answer_call(agent: AgentComponents, argument: str, tunnel: ByteStream) -> None:
    """Serve another host's `call_from`. The first bytes sent confirm that the VM has accepted."""
    try:
        called = msgspec.json.decode(argument, type=Called)
    except msgspec.MsgspecError as error:
        raise InputError(f"invalid forwarding request: {error}") from None
    vm = await call_here(agent, called)
    await tunnel.write(b"answered")
    await pump(tunnel, vm, SILENCE_S)


class _Visit(SocketStream):
    """A connection from this host's address in the VE's network. `close` releases that address."""

    def __init__(
        self, agent: AgentComponents, network: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        super().__init__(reader, writer)
        self._agent, self._network = agent, network

    async def close(self) -> None:
        await super().close()
        self._agent.runtime.deliver(NETWORKS, Exit(self._network), CALL)


async def call_here(agent: AgentComponents, called: Called) -> ByteStream:
    """Connect to the VM from this host. Raises `Refused` if the VM does not accept."""
    link, port = called.interface, called.port
    address = link.addresses[0].partition("/")[0]
    enter = partial(Enter, interface=link)
    if agent.sites.federated:
        with suppress(Unreachable, TimeoutError):  # local VMs stay reachable without a quorum
            span = await asyncio.wait_for(SPANS.get(agent, called.vm.partition(".")[0]), SPAN_S)
            if span and (grant := grant_of(span, agent.sites.name, link.network)):
                enter = partial(enter, ve=grant.ve, slot=grant.slot)
    try:
        entered = await call(agent, NETWORKS, enter, ENTER_S)
        if entered.error:
            raise OperationFailed(f"{agent.node} cannot talk to {called.vm}: {entered.error}")
        try:
            streams = await connect(host_device(link.network), address, port, CONNECT_S)
        except OSError as error:
            why = os.strerror(error.errno) if error.errno else "it does not answer"
            shows = f"luc console {called.vm} shows whether it is up"
            # An imported guest may have been given a fixed address elsewhere.
            hint = (
                f"{shows} and what listens there"
                if error.errno == errno.ECONNREFUSED
                else f"{shows}, and whether it has {address}: guests that ask by DHCP get that"
            )
            raise Refused(f"{called.vm}, port {port}: {why}", hint=hint) from None
    except BaseException:
        agent.runtime.deliver(NETWORKS, Exit(link.network), CALL)
        raise
    return _Visit(agent, link.network, *streams)
