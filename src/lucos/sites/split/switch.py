"""Switches a host of the site to the site's registry. Calls block, and each can be repeated after a crash.

The founder starts the registry, and the deputy becomes its learner. A report of either host *opens* the
registry. No agent or disk service writes before that, so the deputy's saved records are current until then.
"""

from __future__ import annotations

from contextlib import closing, suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from lucos.cluster.etcd.identity import IDENTITY, Identity
from lucos.cluster.etcd.member import client_url
from lucos.cluster.etcd.staging import SAVED
from lucos.cluster.etcd.state_file import KnownRegistry, endpoints_of, remember
from lucos.common.atomic_files import write_durably
from lucos.common.clock import now_s
from lucos.common.errors import Busy, Refused, Unreachable
from lucos.resources.ownership import HOSTS
from lucos.sites.split.keys import StagedKeys
from lucos.sites.split.record import REPORTS, SPLIT, Phase, Report, Split
from lucos.sites.split.records import Blocking, result
from lucos.sites.split.services import SplitServices
from lucos.storage.registry_bar import BAR

PROBE_S = 2.0
DEPUTY_S = 60.0
"""After this wait the site runs without its deputy, like any site with a host down."""
RECORDS = "records"
_COMMITTED, _FOUNDED, _ALONE, _JOINED = "committed", "founded", "alone", "joined"


class Switch:
    """`resumed`: the process has started during the hold, so the host may have been given up as lost."""

    def __init__(self, services: SplitServices, folder: Path, split: Split, *, resumed: bool) -> None:
        self._services, self._config, self._node = services, services.config, services.config.agent.node
        self._folder, self._keys, self._split, self._resumed = folder, StagedKeys(folder), split, resumed
        self._waits_since_s: float | None = None
        self._probes = 0
        self._reloaded = False

    def note_commit(self) -> None:
        self._mark(_COMMITTED)

    def is_committed(self) -> bool:
        """The site's registry proves the commit to a host that is cut off from the old registry."""
        if (
            not self._has(_COMMITTED)
            and (self._node != self._split.founder or self._resumed)
            and self._probe()
        ):
            self.note_commit()
        return self._has(_COMMITTED)

    def run(self) -> None:
        """Raises `Busy` until the agent may start."""
        split = self._split
        if self._folder.with_name(SAVED).exists():
            raise Busy("the registry is being recovered", hint="repeat luc cluster recover if it has failed")
        if not self._has(_JOINED):
            self._found() if self._node == split.founder else self._follow()
            self._mark(_JOINED)
        self._services.start_registry()
        if self._node == split.deputy and self._is_patient():
            self._open()
        if not self._reloaded:
            write_durably(self._folder.with_name(BAR), "\n".join(endpoints_of(self._config)).encode())
            self._services.reload_disks()
            self._reloaded = True
        if self._node not in (split.founder, split.deputy) and self._is_patient():
            # The site would replace a learner without an agent by this host, and have no copy meanwhile.
            with closing(self._connect()) as registry:
                if result(REPORTS.get(registry, split.deputy)) == Report(split.id):
                    raise Busy(f"the agent of {split.deputy} starts first")

    def check_recovery(self) -> None:
        """Raise `Refused` unless `luc cluster recover` can continue the split on this host."""
        split = self._split
        if self._node not in (split.founder, split.deputy):
            hint = f"run luc cluster recover on {split.founder}, or on {split.deputy} if that host is lost"
            raise Refused(f"{self._node} has no copy of the records of {split.site}", hint=hint)
        if not self._has(_COMMITTED):
            hint = f"restore the uplink; luc site split {split.site} --abort on {split.leader} rolls back"
            raise Refused(f"{self._node} knows of no commit of the split of {split.site}", hint=hint)
        if not self._has(_JOINED) and self._probe():
            why = f"the registry of {split.site} works: there is nothing to recover"
            raise Refused(why, hint="journalctl -u luc-agent says why this host waits")

    def prepare_recovery(self) -> bool:
        """Go on without the founder or the deputy. Returns whether the registry must be recovered."""
        split = self._split
        if self._node == split.founder:
            self._mark(_ALONE)
            return False
        if not self._has(_JOINED):
            self._keys.install(self._config.security, with_ca_key=True)
            remember(self._config, KnownRegistry(split.id, self._urls([split.founder])))
            more = {IDENTITY.prefix: Identity(split.id), SPLIT.prefix: replace(split, phase=Phase.DONE)}
            values = self._values() | {key: msgspec.json.encode(value) for key, value in more.items()}
            write_durably(self._folder.with_name(SAVED), msgspec.msgpack.encode(values), 0o600)
            self._mark(_JOINED)
        return True

    def _found(self) -> None:
        split = self._split
        doubts = self._resumed or (self._has(_FOUNDED) and not self._is_patient())
        if doubts and (found := self._probe()) and found[0].id != split.id:  # the deputy has recovered it
            self._services.discard_registry()
            self._join(found[0])
            return
        if not self._has(_FOUNDED):
            self._keys.install(self._config.security, with_ca_key=True)
            self._services.found_registry(split.id, self._values())
            with closing(self._connect()) as registry:
                # These leases start later than the old ones, so they outlast each host's self-fencing.
                for host in split.moving:
                    result(HOSTS.lease(host, split.lease_s, host).acquire(registry))
            self._mark(_FOUNDED)
        self._services.start_registry()
        with closing(self._connect()) as registry:
            result(SPLIT.put(registry, "", replace(split, phase=Phase.DONE)))
            is_open = result(REPORTS.records(registry))
        if split.deputy and not (is_open or self._has(_ALONE)) and (self._resumed or not doubts):
            hint = f"if {split.deputy} is permanently off: luc cluster recover on {split.founder}"
            raise Busy(f"{split.deputy} has not copied the site's registry yet", hint=hint)
        self._open()

    def _follow(self) -> None:
        split = self._split
        found, is_open = self._probe() or (None, False)
        if found is None or not (is_open or self._node == split.deputy):
            hint = f"if {split.founder} is permanently off: luc cluster recover on {split.deputy}"
            raise Busy(f"{split.founder} has not started the site's registry yet", hint=hint)
        if is_open:
            self._join(found)
            return
        self._join(KnownRegistry(found.id, self._urls([split.founder])))
        self._services.copy_registry(self._keys.ca_key)

    def _join(self, registry: KnownRegistry) -> None:
        self._keys.install(self._config.security, with_ca_key=self._services.is_member())
        remember(self._config, registry)

    def _open(self) -> None:
        with closing(self._connect()) as registry:
            result(REPORTS.put(registry, self._node, Report(self._split.id)))

    def _probe(self) -> tuple[KnownRegistry, bool] | None:
        """The site's complete registry on other hosts, and whether that registry is open."""
        split = self._split
        hosts = dict.fromkeys((split.founder, split.deputy, *split.moving))
        if not (members := self._urls([host for host in hosts if host not in ("", self._node)])):
            return None
        # A host that is off uses up the whole timeout, so each probe starts with another host.
        urls, first = [*members.values()], self._probes % len(members)
        self._probes += 1
        registry = self._services.connect(urls[first:] + urls[:first], self._keys.security)
        registry.timeout_s = PROBE_S
        with suppress(Unreachable), closing(registry):
            identity = result(IDENTITY.get(registry))
            # A founder writes `SPLIT` last, and a recovery writes `before` last.
            if identity and split.id in (identity.id, *identity.before) and result(SPLIT.get(registry)):
                return KnownRegistry(identity.id, members), bool(result(REPORTS.records(registry)))
        return None

    def _is_patient(self) -> bool:
        self._waits_since_s = self._waits_since_s or now_s()
        return now_s() < self._waits_since_s + DEPUTY_S

    def _urls(self, hosts: list[str]) -> dict[str, str]:
        return {host: client_url(self._split.moving[host].address) for host in hosts}

    def _connect(self) -> Blocking:
        return self._services.connect(endpoints_of(self._config), self._config.security)

    def _values(self) -> dict[str, bytes]:
        return msgspec.msgpack.decode((self._folder / RECORDS).read_bytes(), type=dict[str, bytes])

    def _has(self, marker: str) -> bool:
        return (self._folder / marker).exists()

    def _mark(self, marker: str) -> None:
        write_durably(self._folder / marker, b"", 0o600)
