"""The real world: actors on asyncio, gRPC and sealed UDP between hosts, SQLite or etcd as the registry."""

import os

# Before gRPC is loaded: its fork handlers cannot work beside its threads and complain on standard error.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")

from lucos.actors.real.datagrams import SealedDatagrams
from lucos.actors.real.etcd.registry import EtcdRegistry
from lucos.actors.real.limits import PeerStatistics, TransportLimits
from lucos.actors.real.link import Secrets
from lucos.actors.real.runtime import RealRuntime
from lucos.actors.real.solver import SolverProcess
from lucos.actors.real.sqlite_registry import SqliteRegistry
from lucos.actors.real.transport import GrpcTransport
from lucos.actors.real.tunnel import Tunnel

__all__ = [
    "EtcdRegistry",
    "GrpcTransport",
    "PeerStatistics",
    "RealRuntime",
    "SealedDatagrams",
    "Secrets",
    "SolverProcess",
    "SqliteRegistry",
    "TransportLimits",
    "Tunnel",
]
