"""Moves a single host's registry from SQLite to etcd, so that other hosts can join."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from contextlib import closing
from pathlib import Path

import msgspec

from lucos.actors.ports import KEYS_AT_ONCE, RecordChange, RegistryGet, RegistryPut, RegistryReply
from lucos.actors.real.sqlite_registry import SqliteRecords
from lucos.actors.real.threaded_registry import Connection
from lucos.api import requests
from lucos.api.client import Client
from lucos.cluster.etcd import identity, member
from lucos.common.errors import OperationFailed, Refused, Unreachable
from lucos.control.config import AgentConfig

ANSWER_TIMEOUT_S = 10.0
SMALL_BYTES = 16 << 10


def grow(config: AgentConfig) -> AgentConfig:
    """Copy the records of `registry.path` into a new local etcd, and return the new configuration.

    It has `managed` set, and the caller writes it. Raises `Refused` if the agent runs. The SQLite file is not
    changed. Does nothing if the configuration names etcd already.
    """
    settings = config.registry
    if settings.managed or settings.etcd:
        return config
    refuse_running(config)
    # Any etcd data here is from an interrupted try, and no agent has used it.
    member.discard(config)
    grown = msgspec.structs.replace(config, registry=msgspec.structs.replace(settings, managed=True))
    try:
        member.begin(grown)
        if Path(settings.path).exists():
            with closing(SqliteRecords(Path(settings.path))) as old:
                fill(grown, _values(old))
    except BaseException:
        member.discard(config)
        raise
    return grown


def refuse_running(config: AgentConfig) -> None:
    """Raise `Refused` if this host's agent runs."""
    try:
        Client(config.agent.socket).call(requests.Ping())
    except Unreachable:
        return
    raise Refused("the agent of this host uses the registry", hint="systemctl stop luc-agent")


def fill(config: AgentConfig, values: Mapping[str, bytes]) -> None:
    """Write records into the new registry whose only member is this host.

    Raises `OperationFailed` unless all are there afterwards.
    """
    with closing(member.records(config)) as new:
        for first, *others in _transactions(values):
            also = tuple(RecordChange(key, values[key]) for key in others)
            put = RegistryPut(1, first, values[first], 0, also=also)
            _check(new.answer(put, time.monotonic() + ANSWER_TIMEOUT_S))
        if _values(new) != values:
            raise OperationFailed("some records were not copied to etcd", hint="run the same command again")


def _transactions(values: Mapping[str, bytes]) -> Iterator[list[str]]:
    """Each transaction costs an fsync, and etcd limits its size."""
    small = [key for key, value in values.items() if len(value) <= SMALL_BYTES]
    yield from (small[at : at + KEYS_AT_ONCE] for at in range(0, len(small), KEYS_AT_ONCE))
    yield from ([key] for key, value in values.items() if len(value) > SMALL_BYTES)


def _values(registry: Connection) -> dict[str, bytes]:
    records = _check(registry.answer(RegistryGet(1, ""), time.monotonic() + ANSWER_TIMEOUT_S)).records
    return {record.key: record.value for record in records if record.key != identity.IDENTITY.prefix}


def _check(reply: RegistryReply) -> RegistryReply:
    if reply.error:
        raise OperationFailed(f"the records could not be copied: {reply.error}", hint="luc doctor says why")
    return reply
