"""The local etcd member: its options, its data, and its copy of the CA key."""

from __future__ import annotations

import datetime
import shutil
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from ssl import Purpose, SSLContext

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding

from lucos.actors.ports import RegistryPut
from lucos.actors.real.etcd.client import EtcdClient
from lucos.actors.real.etcd.member import as_environment, member_options, revoking, url
from lucos.actors.real.etcd.registry import EtcdRecords
from lucos.cluster import pki
from lucos.cluster.disk_service import certificates
from lucos.cluster.etcd import identity
from lucos.cluster.etcd.service import UNIT, Service
from lucos.cluster.etcd.state_file import KnownRegistry, known, state_file, use
from lucos.cluster.pki import AUTHORITY_DAYS, Authority
from lucos.common.atomic_files import write_durably
from lucos.common.errors import OperationFailed, Refused
from lucos.control.config import REGISTRY_PEER_PORT, REGISTRY_PORT, AgentConfig

START_TIMEOUT_S = 60.0
FIRST = "first"


def client_url(address: str) -> str:
    return url(address, REGISTRY_PORT, secure=True)


def peer_url(address: str) -> str:
    return url(address, REGISTRY_PEER_PORT, secure=True)


def authority_key(config: AgentConfig) -> Path:
    """The path of the CA key, which only registry members have. A witness never has it."""
    return Path(config.security.ca).with_name("ca.key")


def revoked_file(config: AgentConfig) -> Path:
    """The revocation list of this host's member."""
    return Path(config.agent.state_dir) / "etcd.crl"


def service(config: AgentConfig) -> Service:
    return Service(Path(config.agent.state_dir))


def database(config: AgentConfig) -> Path:
    return Path(service(config).variables()["ETCD_DATA_DIR"], "member", "snap", "db")


def keeps(config: AgentConfig) -> bool:
    """Whether this host runs an etcd member."""
    return service(config).environment.exists()


def holds_ca_key(config: AgentConfig) -> bool:
    """Whether this host is meant to have the CA key."""
    return keeps(config) and not config.agent.witness


def begin(config: AgentConfig, registry_id: str = "") -> None:
    """Create the registry with this host as its only member, and wait until it answers; blocks.

    Idempotent. Raises `EnvironmentMissing` without etcd, `Refused` if this host uses a registry on other
    hosts, and `OperationFailed` if the member does not answer.
    """
    if keeps(config) and state_file(config).exists():
        service(config).start()
        if config.agent.node in known(config).members:  # a learner takes no writes
            wait(config, known(config).id)
        return
    if state_file(config).exists():
        registry = known(config)
        raise Refused(
            f"this host uses the registry {registry.id}, which runs on {', '.join(registry.members)}",
            hint="luc cluster leave takes this host out of its cluster first",
        )
    node, address = config.agent.node, config.agent.listen
    new = identity.Identity(registry_id) if registry_id else identity.new_identity(time.time())
    try:
        _delete(config)
        _start(config, FIRST, {node: peer_url(address)}, {"initial-cluster-token": new.id})
        use(config, KnownRegistry(new.id, {node: client_url(address)}))
        wait(config, new.id)
    except BaseException:
        discard(config)
        raise


def begin_hidden(config: AgentConfig, registry_id: str) -> None:
    """Stop the local member, and start a new registry in the data folder `registry_id`; blocks.

    No agent finds it until `relocate`, as it answers clients at the port of its peers.
    """
    node, address = config.agent.node, config.agent.listen
    ports = {"listen-client-urls": peer_url(address), "listen-peer-urls": url(address, 0, secure=True)}
    service(config).stop()
    _start(config, registry_id, {node: peer_url(address)}, ports | {"initial-cluster-token": registry_id})
    wait(config, registry_id)


def become(config: AgentConfig, member: int, peers: Mapping[str, str], key: bytes) -> None:
    """Start this host's member, which etcd has added with the id `member`; blocks.

    `peers` has the URLs of all members by name, and `key` is the CA key. Idempotent.
    """
    folder = f"{member:x}"
    if not _has(config, folder):
        resign(config)
        _delete(config)  # data that an interrupted deletion has left
        if key and not config.agent.witness:
            write_durably(authority_key(config), key, 0o600)
        _start(config, folder, peers, {"initial-cluster-state": "existing"})
    service(config).start()


def relocate(config: AgentConfig, proxy: str = "") -> None:
    """Restart the local member, if any, at the configured address; blocks. It dials peers through `proxy`."""
    if not keeps(config):
        return
    here, me = service(config), config.agent
    variables = here.variables()
    client, peer = client_url(me.listen), peer_url(me.listen)
    peers = variables["ETCD_INITIAL_CLUSTER"].replace(variables["ETCD_LISTEN_PEER_URLS"], peer)
    variables |= as_environment(
        dict.fromkeys(("listen-client-urls", "advertise-client-urls"), client)
        | dict.fromkeys(("listen-peer-urls", "initial-advertise-peer-urls"), peer)
        | {"initial-cluster": peers}
    )
    # etcd's JSON gateway dials the member itself.
    variables |= {"HTTPS_PROXY": proxy, "NO_PROXY": proxy and me.listen}
    write_durably(here.environment, _lines({name: it for name, it in variables.items() if it}).encode())
    here.restart()


def is_relocated(config: AgentConfig) -> bool:
    """Whether the local member listens at the configured address."""
    line = f"ETCD_LISTEN_PEER_URLS={peer_url(config.agent.listen)}"
    return line in service(config).environment.read_text().splitlines()


def write_revoked(path: Path, read_signer: Callable[[], Authority], serials: Collection[str]) -> None:
    """Write a CRL of exactly these hexadecimal serial numbers, unless the file lists them already."""
    numbers = {int(serial, 16) for serial in serials}
    if _read(path) == numbers:
        return
    signer = read_signer()
    now = datetime.datetime.now(datetime.UTC)
    builder = x509.CertificateRevocationListBuilder().issuer_name(signer.certificate.subject)
    builder = builder.last_update(now).next_update(now + datetime.timedelta(days=AUTHORITY_DAYS))
    for number in sorted(numbers):
        entry = x509.RevokedCertificateBuilder().serial_number(number).revocation_date(now)
        builder = builder.add_revoked_certificate(entry.build())
    write_durably(path, builder.sign(signer.key, hashes.SHA256()).public_bytes(Encoding.DER), 0o600)


def _read(path: Path) -> set[int] | None:
    """The serial numbers in the list; None if the file is missing or invalid."""
    try:
        return {entry.serial_number for entry in x509.load_der_x509_crl(path.read_bytes())}
    except (FileNotFoundError, ValueError):
        return None


def revoke(config: AgentConfig, serials: Collection[str]) -> None:
    """Make this host's member, if it has one, refuse these certificates, by serial number; blocks.

    A member that an older release started needs a restart of luc-registry first.
    """
    if keeps(config) and _can_revoke(config):
        path, here = revoked_file(config), service(config)
        write_revoked(path, partial(_crl_signer, config), serials)
        known_options = here.environment.read_text()
        more = _lines(as_environment(revoking(path)))
        if more not in known_options:
            write_durably(here.environment, (known_options + more).encode())


def _can_revoke(config: AgentConfig) -> bool:
    return config.agent.witness or authority_key(config).exists()


def _crl_signer(config: AgentConfig) -> pki.Authority:
    """A witness signs with its host key: etcd reads only the serial numbers of its local file."""
    if not config.agent.witness:
        return pki.read_authority(authority_key(config).parent)
    files = certificates(config)
    certificate = x509.load_pem_x509_certificate(files.certificate.read_bytes())
    return pki.Authority(certificate, pki.read_keys(files.key.read_bytes())[0])


def accepted(config: AgentConfig) -> frozenset[str]:
    """The CAs that the local member loaded at its last `restart`. etcd reads ca.pem only at startup."""
    with suppress(FileNotFoundError):
        return frozenset(_accepted_file(config).read_text().split())
    return frozenset()


def restart(config: AgentConfig, authorities: Collection[str]) -> None:
    """Restart the local member, if any, so that it loads these CAs from ca.pem; blocks.

    This also closes its open connections.
    """
    if keeps(config):
        service(config).restart()
        write_durably(_accepted_file(config), " ".join(authorities).encode())


def _accepted_file(config: AgentConfig) -> Path:
    return Path(config.agent.state_dir) / "etcd.authorities"


def resign(config: AgentConfig) -> None:
    """Stop the local member, if any, and delete its data and the CA key; blocks."""
    if keeps(config):
        _delete(config)
        authority_key(config).unlink(missing_ok=True)


def end(config: AgentConfig) -> None:
    """Stop the local member, if any, and delete all local registry state; blocks.

    For a host that left, or was removed, or whose `luc cluster create` failed half way.
    Call it with the agent stopped.
    """
    resign(config)
    discard(config)
    replaced_file(config).unlink(missing_ok=True)


def replaced_file(config: AgentConfig) -> Path:
    return Path(config.agent.state_dir) / "registry.replaced"


def records(config: AgentConfig) -> EtcdRecords:
    """Connect to the records through this host's member. For one thread; the caller closes it."""
    return EtcdRecords(EtcdClient([service(config).variables()["ETCD_LISTEN_CLIENT_URLS"]], tls(config)))


def tls(config: AgentConfig) -> SSLContext:
    """The TLS client context for connections to etcd members."""
    return certificates(config).context(Purpose.SERVER_AUTH)


def _has(config: AgentConfig, folder: str) -> bool:
    """Whether the local member uses this data folder."""
    with suppress(FileNotFoundError):
        options = service(config).environment.read_text().splitlines()
        return f"ETCD_DATA_DIR={service(config).data / folder}" in options
    return False


def _start(config: AgentConfig, folder: str, peers: Mapping[str, str], more: Mapping[str, str]) -> None:
    here, files = service(config), certificates(config)
    revoked = revoked_file(config) if _can_revoke(config) else None
    options = member_options(
        config.agent.node,
        client_url(config.agent.listen),
        peers,
        here.data / folder,
        (files.ca, files.certificate, files.key),
        revoked,
    )
    here.data.mkdir(parents=True, exist_ok=True, mode=0o700)
    if revoked and not revoked.exists():
        write_revoked(revoked, partial(_crl_signer, config), ())
    write_durably(here.environment, _lines(as_environment(options | dict(more))).encode())
    here.start()


def _lines(variables: Mapping[str, str]) -> str:
    return "".join(f"{name}={value}\n" for name, value in variables.items())


def discard(config: AgentConfig) -> None:
    """Delete this host's member, its data and the list of members. The CA key stays."""
    _delete(config)
    state_file(config).unlink(missing_ok=True)


def _delete(config: AgentConfig) -> None:
    here = service(config)
    here.stop()
    here.environment.unlink(missing_ok=True)
    revoked_file(config).unlink(missing_ok=True)
    shutil.rmtree(here.data, ignore_errors=True)


def wait(config: AgentConfig, expected: str) -> None:
    """Wait until this host's member accepts a write, namely that of the registry's identity."""
    deadline_s = time.monotonic() + START_TIMEOUT_S
    with closing(records(config)) as own:
        while True:
            until_s = min(time.monotonic() + 5.0, deadline_s)
            put = RegistryPut(1, identity.IDENTITY.prefix, identity.Identity(expected).encode(), 0)
            reply = own.answer(put, until_s)
            if reply.records:
                return
            if time.monotonic() > deadline_s:
                raise OperationFailed(
                    f"this host's member of the registry does not answer: {reply.error}",
                    hint=f"systemctl status {UNIT} says why",
                )
