"""Reads the registry of a stock server from its etcd."""

from __future__ import annotations

import ssl
import time
from contextlib import closing
from typing import TYPE_CHECKING

import msgspec

from hostnet.namespaces import within
from lucos.actors.ports import Record
from lucos.actors.real.etcd.client import EtcdClient, EtcdFailed
from lucos.actors.real.etcd.listings import KeyValue
from lucos.actors.real.etcd.registry import RECORD, unpacked
from lucos.cluster.etcd.member import client_url
from lucos.common.errors import Unreachable

if TYPE_CHECKING:
    from machines import Machine


class _Range(msgspec.Struct):
    kvs: tuple[KeyValue, ...] = ()


def read_etcd(machine: Machine, prefix: str) -> dict[str, KeyValue]:
    folder = machine.root / "etc/luc"
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.load_verify_locations(folder / "ca.pem")
    tls.load_cert_chain(folder / "host.pem", folder / "host.key")
    keys = {"key": prefix.encode(), "range_end": prefix.encode() + b"\xff"}
    with within(machine.init), closing(EtcdClient([client_url(machine.address)], tls)) as etcd:
        try:
            found = etcd.ask("/v3/kv/range", keys, _Range, time.monotonic() + 60.0, again=True)
        except EtcdFailed as error:
            raise Unreachable(f"etcd on {machine.name}: {error}") from None
    return {it.key.decode(): it for it in found.kvs}


def read_records(machine: Machine) -> dict[str, Record]:
    found = {key.removeprefix(RECORD): it for key, it in read_etcd(machine, RECORD).items()}
    return {key: Record(key, unpacked(it.value), it.version) for key, it in found.items()}
