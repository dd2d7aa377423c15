"""`luc cluster recover`: rebuilds the registry from one host's data after a permanent loss of quorum."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import msgspec

from lucos.actors.ports import RegistryPut
from lucos.actors.real.etcd.client import EtcdFailed
from lucos.actors.real.etcd.cluster import EtcdCluster
from lucos.actors.real.etcd.database import read_database
from lucos.actors.real.etcd.registry import RECORD, unpacked
from lucos.actors.records import Write
from lucos.cluster.etcd import identity, member, staging
from lucos.cluster.etcd.from_sqlite import fill, refuse_running
from lucos.cluster.etcd.health import health
from lucos.cluster.etcd.state_file import known, state_file
from lucos.common.atomic_files import write_durably
from lucos.common.errors import OperationFailed, Refused
from lucos.common.file_locks import try_lock
from lucos.common.retries import Attempts, retry
from lucos.control.config import AgentConfig
from lucos.control.roster import NAMES, Named
from lucos.resources.ownership import HOSTS
from lucos.volumes.lost_records import recovered_value

ANSWER_TIMEOUT_S = 30.0


@contextmanager
def only_recovery(config: AgentConfig) -> Iterator[None]:
    """A second recovery would copy the records of the first one's unfinished registry."""
    with (Path(config.agent.state_dir) / "recover.lock").open("w") as lock:
        if not try_lock(lock):
            hint = "it continues without its terminal; luc doctor shows the registry when it has ended"
            raise Refused("luc cluster recover is already running on this host", hint=hint)
        yield


def check_recovery(config: AgentConfig, *, witness_retired: bool = False) -> None:
    """Raise the refusals of `recover` while the agent still runs."""
    if not (staging.is_unsettled(config) or _saved(config)):
        _check(config)
        with suppress(OperationFailed):  # `recover` waits for a slow member, and checks again
            _check_witness(config, _copy(config, patient=False), witness_retired)


def recover(config: AgentConfig, *, witness_retired: bool = False, splitting: bool = False) -> None:
    """Start a new registry from this host's copy of the records. Other hosts join it automatically.

    Raises `Refused` if the agent runs, if the registry works, or if this host has no copy. The registry gets
    a new id, so lost hosts that return discard their old data. If a witness votes, the administrator must
    confirm `witness_retired`. An interrupted recovery changes nothing.
    """
    if not staging.settle(config):
        values = _saved(config, splitting=splitting) or _records(config, witness_retired)
        old = identity.decode(values.pop(identity.IDENTITY.prefix))
        voters = known(config).members if state_file(config).exists() else {}
        stopped = {HOSTS.name(key) for key, note in values.items() if HOSTS.owns(key) and note}
        with staging.staged(config) as new_id:  # running agents still dial this host
            fill(config, {key: recovered_value(key, unpacked(value)) for key, value in values.items()})
            _renew_long_leases(config, stopped - voters.keys())
            new = identity.Identity(new_id, before=(*old.before, old.id))
            _write(config, RegistryPut(1, identity.IDENTITY.prefix, new.encode(), 1))
    member.wait(config, known(config).id)


def _saved(config: AgentConfig, *, splitting: bool = False) -> dict[str, bytes]:
    """The records in the file `SAVED`, unless that file is outdated."""
    path = Path(config.agent.state_dir) / staging.SAVED
    if not path.exists():
        return {}
    records = msgspec.msgpack.decode(path.read_bytes(), type=dict[str, bytes])
    if splitting or not state_file(config).exists():
        return records
    # Release 0.4.0 deleted the member, and then filled a new one. Any other member has newer records.
    now, old = known(config), identity.decode(records[identity.IDENTITY.prefix])
    return records if now.id != old.id and [*now.members] == [config.agent.node] else {}


def _records(config: AgentConfig, witness_retired: bool) -> dict[str, bytes]:
    _check(config)
    refuse_running(config)
    records = _copy(config)
    _check_witness(config, records, witness_retired)
    return records


def save_replaced(config: AgentConfig) -> Path:
    """Save the local member's records, which may be newer than those of a recovered registry; blocks."""
    write_durably(path := member.replaced_file(config), msgspec.msgpack.encode(_copy(config)), 0o600)
    return path


def _check(config: AgentConfig) -> None:
    node = config.agent.node
    if config.agent.witness:
        raise Refused(
            f"{node} is a witness: it has no CA key and no images, and cannot continue the cluster",
            hint="luc cluster recover on another voter; if all are lost: luc cluster create --from-backup",
        )
    if not member.keeps(config):
        voters = " or ".join(known(config).members) if config.registry.managed else "the hosts of your etcd"
        raise Refused(f"{node} has no copy of the registry", hint=f"run luc cluster recover on {voters}")
    if health(config).works:
        raise Refused(
            "the registry works: there is nothing to recover",
            hint="luc host rm HOST removes a host that is permanently lost",
        )


def _check_witness(config: AgentConfig, records: dict[str, bytes], retired: bool) -> None:
    """Refuse while a witness could give a returning host the old registry's quorum."""
    for voter in health(config).members:
        record = records.get(NAMES.key(voter.host))
        if not (record and msgspec.json.decode(unpacked(record), type=Named).witness):
            continue
        if voter.version or not retired:
            raise Refused(
                f"the witness {voter.host} {'still runs' if voter.version else 'may still run'}: with a "
                "returning host it would continue the old registry, and VMs would run twice",
                hint=f"reconnect {voter.host}; or else run luc cluster leave --force on it, or erase it, "
                "and then add --witness-retired here",
            )


def _copy(config: AgentConfig, *, patient: bool = True) -> dict[str, bytes]:
    """Read the records from the local member, which needs no quorum."""
    member.service(config).start()
    own = member.client_url(config.agent.listen)
    cluster = EtcdCluster([own], member.tls(config))
    attempts = Attempts(0.1, ANSWER_TIMEOUT_S if patient else 0.0)
    with suppress(EtcdFailed):
        return retry(lambda: cluster.copy(own, RECORD), EtcdFailed, attempts)
    # A member that starts without a quorum applies its log to its file, but never answers.
    try:
        records = read_database(member.database(config), RECORD)
        if identity.IDENTITY.prefix not in records:
            raise EtcdFailed("its database has no records")
    except EtcdFailed as error:
        hint = "systemctl status luc-registry says why"
        raise OperationFailed(f"this host's member does not answer: {error}", hint=hint) from None
    return records


def _renew_long_leases(config: AgentConfig, hosts: set[str]) -> None:
    """The VMs of a stopped agent still run under a lease of the old registry, and must not fail over."""
    for host in hosts:
        _write(config, HOSTS.lease(host, max(config.lease.stopped_s, config.lease.ttl_s), host).request(1))


def _write(config: AgentConfig, request: Write) -> None:
    with closing(member.records(config)) as records:
        reply = records.answer(request, time.monotonic() + ANSWER_TIMEOUT_S)
    if not reply.ok:
        raise OperationFailed(
            f"the registry refuses writes: {reply.error}", hint="repeat luc cluster recover"
        )
