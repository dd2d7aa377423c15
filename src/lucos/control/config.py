"""The agent's configuration: one TOML file, every field documented here, every error naming its field."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated, Any
from urllib.parse import urlsplit

import msgspec

from lucos.common.errors import InputError
from lucos.common.tomlfile import Document, to_toml
from lucos.hypervisors.settings import DISKS_PORT, LIBVIRT_DRIVER, SHARED_CORES_PCT
from lucos.model.host_port import is_address
from lucos.model.ready import ready
from lucos.model.safe_strings import LanName
from lucos.networks.encryption import Encrypt
from lucos.resources.leases import LeaseSettings
from lucos.resources.load.violations import MonitorSettings
from lucos.resources.schedulers.strategies import SchedulerSettings
from lucos.volumes.settings import VolumeSettings

STATE_DIR = "/var/lib/luc"
TRANSPORT_PORT = 7410
MEMBERSHIP_PORT = 7411
# The ports of etcd: for agents, and for its peers.
REGISTRY_PORT = 7414
REGISTRY_PEER_PORT = 7415

Device = Annotated[
    str,
    msgspec.Meta(
        pattern=r"^[^\s/:]{1,15}\Z",
        description="a network interface of this host, as ip link shows it",
        examples=["eth1"],
    ),
]
NotNegative = Annotated[float, msgspec.Meta(ge=0)]


class Identity(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """[agent]: the host's identity, and the agent's ports and paths.

    `node`: the host's name in the cluster.
    `listen`: the address at which other hosts reach this host.
    `site`: the host's site. Image copies, voters and replicas with `other-site` are spread over sites.
    `transport_port`: TCP port of the agents, and UDP port of WireGuard.
    `membership_port`: UDP port of the gossip protocol.
    `seeds`: `ADDRESS:PORT` (gossip) of some other hosts; the agent finds the rest through them.
    `state_dir`: folder for disks, images and other persistent state.
    `socket`: Unix socket of the local API.
    `log`: log file; empty: standard error.
    `witness`: the host only votes in the registry. `luc cluster join --witness` sets this; do not change it.
    """

    node: str
    listen: str
    site: str = ""
    transport_port: int = TRANSPORT_PORT
    membership_port: int = MEMBERSHIP_PORT
    seeds: tuple[str, ...] = ()
    state_dir: str = STATE_DIR
    socket: str = "/run/luc/agent.sock"
    log: str = ""
    witness: bool = False


class Security(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """[security]: the keys of this host, as PEM files.

    `ca`: the cluster's CA certificate.
    `certificate`: the host's certificate.
    `key`: the host's private key.
    `keyring`: gossip keys (AES, base64), one per line. The first encrypts, all decrypt.
    """

    ca: str = "/etc/luc/ca.pem"
    certificate: str = "/etc/luc/host.pem"
    key: str = "/etc/luc/host.key"
    keyring: str = "/etc/luc/keyring"


class Host(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """[host]: the resources that this host offers to VMs.

    `cpus`: cores; 0: all.
    `memory_mib`: memory; 0: all but `reserve_mib`.
    `reserve_mib`: memory reserved for the host, at most half of the total. VMs that libvirt runs without LUC
    OS, and huge pages, count as used.
    `memory_overcommit`: VMs may have [this multiple](../how-to/large-hosts.md) of the memory.
    `shared_cores_pct`: the share of each NUMA node's cores that is never dedicated to a VM; at least one.
    """

    cpus: float = 0.0
    memory_mib: float = 0.0
    reserve_mib: NotNegative = 1024.0
    memory_overcommit: Annotated[float, msgspec.Meta(ge=1, le=4)] = 1.0
    shared_cores_pct: Annotated[float, msgspec.Meta(ge=0, le=100)] = SHARED_CORES_PCT


class HypervisorConfig(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """[hypervisor]: how VMs run and migrate.

    `driver`: `libvirt`, `command`, or the name of an installed one: see [Hypervisors](hypervisors.md).
    `program`: the absolute path of the program that the driver `command` runs.
    `uri`: libvirt's connection URI.
    `migration_address`: the address for incoming live migrations; empty: `listen`.
    `accel`: `auto` (KVM if it works), `kvm` or `tcg` (emulation).
    `bandwidth_mibps`: bandwidth limit for each migration, and for each disk copy after it; 0: no limit.
    `migration_timeout_s`: a migration that takes longer is aborted; 0: no limit while it makes progress.
    `post_copy`: if set on both hosts, a VM that dirties memory too fast switches hosts before all of its
    memory is copied. If a host or the network fails in that time, the VM is lost.
    """

    uri: str = "qemu+unix:///system?socket=/run/libvirt/libvirt-sock"
    migration_address: str = ""
    accel: str = "auto"
    bandwidth_mibps: float = 0.0
    migration_timeout_s: float = 0.0
    post_copy: bool = False
    driver: str = LIBVIRT_DRIVER
    program: str = ""


LAB_REGISTRY = "/var/lib/luc/registry/registry.db"
"""The `path` on each host of a lab, where the folder is shared with the other hosts."""


class RegistryConfig(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """[registry]: the cluster database, which stores VEs, leases and queues; the same for all agents.

    `path`: SQLite file that the agents of one machine share.
    `etcd`: endpoints of an external etcd, such as `https://h1:2379`, the nearest first. Overrides `path`.
    `managed`: the cluster runs its own etcd on some hosts; `luc cluster create` sets this.
    Overrides `path` and `etcd`.
    """

    path: str = "/var/lib/luc/registry.db"
    etcd: tuple[str, ...] = ()
    managed: bool = False


class Images(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """[images]: the image store, and the port for disk traffic between hosts.

    `stores`: `luc:`, which `luc cluster create` sets: all hosts with `offer`. Or a shared folder,
    `s3://BUCKET/PREFIX?endpoint=URL`, or specific hosts, `luc://HOST:PORT?tls=/etc/luc`: the first of these
    also stores names and versions. The same on all hosts. Empty: `state_dir/store`.
    `replicas`: number of stores that hold each chunk; with `luc:` it follows from the number of hosts.
    `offer`: other hosts may store chunks here.
    `port`: TCP port for disks, images and migrations.
    `address`: the address at which other hosts read images from this host; empty: `listen`.
    `fetch_mibps`: this host's rate limit for fetching kept disks whole in the background; 0: off.
    `disk_scrub_days`: days between two scrubs of each disk on this host; 0: only by `luc disk scrub`.
    `standby_mbps`: the limit in Mbit/s for each kind of data that this host sends to other sites: standby
    copies, images that it passes on, and backups; 0: no limit.
    """

    stores: tuple[str, ...] = ()
    replicas: int = 1
    offer: bool = False
    port: int = DISKS_PORT
    address: str = ""
    fetch_mibps: Annotated[int, msgspec.Meta(ge=0, le=100_000)] = 32
    disk_scrub_days: Annotated[int, msgspec.Meta(ge=0, le=3650)] = 30
    standby_mbps: Annotated[int, msgspec.Meta(ge=0, le=400_000)] = 0


class Relay(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """[network.relay]: the relay that connects a host behind NAT. `luc cluster join --nat` sets it.

    `node`: the relay's name.
    `address`: the IPv4 address at which this host reaches the relay.
    `port`: the relay's `transport_port`.
    """

    node: str
    address: str
    port: int = TRANSPORT_PORT


class NetworkConfig(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """[network]: LANs, bandwidth sharing and encryption for VM traffic.

    `lans`: maps each LAN name to an interface of this host: `eth1`, a bridge such as `br0`, or a VLAN such as
    `eth1.20`.
    `link_mbps`: the interfaces that VMs share by `network_shares`, each with its egress rate in Mbit/s.
    `encrypt`: when VM traffic between hosts goes through WireGuard: `between-sites`, `always` or `never`. Two
    hosts encrypt if either requires it. `luc cluster create` and `luc cluster join` write `between-sites`.
    `relay`: for a host behind NAT: `node`, `address` (IPv4) and `port` of its relay.
    """

    lans: dict[LanName, Device] = {}
    link_mbps: dict[Device, Annotated[int, msgspec.Meta(ge=1, le=400_000)]] = {}
    encrypt: Encrypt | None = None
    relay: Relay | None = None


class Ganglia(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """[ganglia]: a gmond from which schedulers take [guest loads](../explanation/scheduling.md#ganglia).

    `address`: gmond's IP address; empty: Ganglia is not used.
    `port`: the port of gmond's `tcp_accept_channel`.
    """

    address: str = ""
    port: Annotated[int, msgspec.Meta(ge=1, le=65535)] = 8649


class EnergyConfig(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """[energy]: the [power model](../how-to/power-saving.md#the-model) of this host.

    `watts`: the power at evenly spaced CPU loads from idle to full; empty: a guess from the number of CPUs.
    `standby_watts`: the power while the host sleeps.
    """

    watts: tuple[Annotated[float, msgspec.Meta(ge=1, le=100_000)], ...] = ()
    standby_watts: Annotated[float, msgspec.Meta(ge=0, le=100_000)] = 10.0


@ready
class AgentConfig(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    agent: Identity
    security: Security = Security()
    host: Host = Host()
    hypervisor: HypervisorConfig = HypervisorConfig()
    registry: RegistryConfig = RegistryConfig()
    images: Images = Images()
    lease: LeaseSettings = LeaseSettings()
    monitor: MonitorSettings = MonitorSettings()
    scheduler: SchedulerSettings = SchedulerSettings()
    network: NetworkConfig = NetworkConfig()
    volumes: VolumeSettings = VolumeSettings()
    ganglia: Ganglia = Ganglia()
    energy: EnergyConfig = EnergyConfig()


def load_config(path: Path) -> AgentConfig:
    """Read and check a configuration file; raises `InputError` with the file and the field at fault."""
    if not os.path.lexists(path):
        raise InputError("no such configuration file", file=str(path), hint="luc cluster create writes one")
    document = Document.read(path)
    config = document.convert(AgentConfig)
    if config.hypervisor.accel not in ("auto", "kvm", "tcg"):
        raise document.error("hypervisor.accel", "hypervisor.accel: must be auto, kvm or tcg")
    if config.hypervisor.program and config.hypervisor.driver == LIBVIRT_DRIVER:
        raise document.error(
            "hypervisor.program",
            "hypervisor.program: the libvirt driver runs no program",
            'add driver = "command"',
        )
    if config.hypervisor.post_copy and config.hypervisor.driver == "command":
        raise document.error(
            "hypervisor.post_copy", "hypervisor.post_copy: not supported by the driver command"
        )
    if (relay := config.network.relay) and (not is_address(relay.address) or ":" in relay.address):
        text = f"network.relay.address: {relay.address!r} is not an IPv4 address"
        raise document.error("network.relay.address", text)
    if (gmond := config.ganglia.address) and not is_address(gmond):
        text = f"ganglia.address: {gmond!r} is not an IP address"
        raise document.error(
            "ganglia.address", text, "write it like 127.0.0.1; the port has a line of its own"
        )
    for endpoint in config.registry.etcd:
        if not _is_endpoint(endpoint):
            text = f"registry.etcd: {endpoint!r} is not like https://h1:2379"
            raise document.error("registry.etcd", text)
    return config


def _is_endpoint(url: str) -> bool:
    try:
        parts = urlsplit(url)
        return parts.scheme in ("http", "https") and bool(parts.hostname and parts.port) and not parts.path
    except ValueError:
        return False


def dump_config(config: AgentConfig) -> str:
    """The settings that differ from the defaults, as TOML. `load_config` reads back an equal value."""
    return to_toml(_changes(config)).lstrip()


def _changes(settings: msgspec.Struct) -> dict[str, Any]:
    """The fields that differ from their defaults, as nested tables."""
    changes = {}
    for field in msgspec.structs.fields(settings):
        value = getattr(settings, field.name)
        factory = field.default_factory
        if value != (field.default if factory is msgspec.NODEFAULT else factory()):
            nested = isinstance(value, msgspec.Struct)
            changes[field.encode_name] = _changes(value) if nested else msgspec.to_builtins(value)
    return changes
