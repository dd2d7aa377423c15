"""A host's steps in a split. Calls block, and each can be repeated after a crash."""

from __future__ import annotations

import logging
import shutil
from collections.abc import Callable
from contextlib import closing
from functools import cached_property, partial
from math import inf
from pathlib import Path

import msgspec
from msgspec.structs import replace

from lucos.api.errors import write_ending
from lucos.cluster.disk_service import service_settings
from lucos.cluster.etcd.identity import IDENTITY, Identity
from lucos.cluster.etcd.state_file import endpoints_of
from lucos.cluster.join.server import SEEDS_MAX
from lucos.common.atomic_files import sync_folder, write_durably
from lucos.common.clock import now_s, unix_s
from lucos.common.errors import Busy, LucError
from lucos.common.plain import amount, listed
from lucos.common.retries import Attempts
from lucos.control.federation.directory import DIRECTORY
from lucos.control.federation.link import LINK_OFFSET
from lucos.control.roster import NAMES
from lucos.disks.store.storage_hosts import StorageHost
from lucos.images.blobs.intents import Intent
from lucos.images.stores.registry import IMAGE_RECORDS
from lucos.model.host_port import at_port
from lucos.registry.client import put
from lucos.sites.split.chunks import COPIES, ChunkCopy
from lucos.sites.split.fates import Side, founding_records
from lucos.sites.split.keys import StagedKeys
from lucos.sites.split.plan import Placements, Plan
from lucos.sites.split.record import REPORTS, SPLIT, Phase, Report, Split, reports_of, waiting_for
from lucos.sites.split.records import Blocking, Records, image_records, result
from lucos.sites.split.services import SEEDS, SplitServices
from lucos.sites.split.switch import RECORDS, Switch
from lucos.storage.registry_bar import BAR

POLL_S = 0.5
PASS_S = 45.0
"""The lock needs a pass of the copy that took at most this long, and ended at most this long ago."""
LOCKED_SHARE = 0.4
"""A split aborts if the commit has not followed the lock within this share of the long lease."""
_GC_HOLD = "intents/split/"
_SPLIT = "split.json"
log = logging.getLogger("lucos.sites")


class Participant:
    """`placements()` asks the hosts for their VMs. The agent must not write the records of `locked` names.

    Once `must_hold` is set, the caller stops the agent with a long lease and calls `hold`.
    The caller also requests the `uploads`: see `Plan.uploads`.
    """

    def __init__(self, services: SplitServices, placements: Callable[[], Placements] = tuple) -> None:
        self._services, self._placements, self._config = services, placements, services.config
        self._node, state_dir = self._config.agent.node, Path(self._config.agent.state_dir)
        self._folder, self._bar = state_dir / "split", state_dir / BAR
        self._keys = StagedKeys(self._folder)
        self._copy = ChunkCopy(services.open_store, self._config.agent.site)
        self._locked_s: float | None = None
        self._pass_began_s = self._pass_ended_s = -inf
        self._pass_is_last = False
        self._resumed = self.held
        self.must_hold = self.waits = False
        self.uploads: list[tuple[str, str, str]] = []
        self.locked = self._saved().names if (self._folder / _SPLIT).exists() else frozenset()

    @property
    def held(self) -> bool:
        """No agent may run on this host."""
        return self._bar.exists()

    @property
    def copying(self) -> bool:
        """The next step should follow at once."""
        return self._copy.progressing

    @cached_property
    def switch(self) -> Switch:
        """Only for a `held` host."""
        return Switch(self._services, self._folder, self._saved(), resumed=self._resumed)

    def hold(self) -> None:
        if not self.held:
            write_durably(self._bar, b"")

    def await_outcome(self) -> None:
        """Work without an agent, until this host has switched or the split is aborted."""
        reported, split = "", self._saved()
        hint = f"guests keep running; luc site split {split.site} on {split.leader} shows the progress"
        write_ending(self._config.agent.socket, Busy(f"it waits for the split of {split.site}", hint=hint))
        for _ in Attempts(POLL_S):
            try:
                self.step()
            except (LucError, OSError) as error:
                if reported != (reported := str(error)):
                    log.warning("the split waits: %s", error)
                    if isinstance(error, Busy):
                        why = f"it waits for the split of {split.site}: {error}"
                        write_ending(self._config.agent.socket, Busy(why, hint=error.hint or hint))
            if not self.held:
                return

    def step(self) -> None:
        self.uploads, self.waits = [], False
        if self.held and self.switch.is_committed():
            self._switch()
            return
        with closing(self._connect()) as registry:
            split = result(SPLIT.get(registry))
            if self.held and (split is None or split.id != self._saved().id):
                raise Busy("the old registry no longer knows this split")
            if split is None or self._node not in split.hosts:
                return
            if self.held and split.phase in (Phase.COMMITTED, Phase.DONE):
                self.switch.note_commit()
            elif split.phase is not Phase.COMMITTED:
                self._take_part(registry, split)

    def close(self) -> None:
        self._copy.close()

    def _connect(self) -> Blocking:
        return self._services.connect(endpoints_of(self._config), self._config.security)

    def _saved(self) -> Split:
        return msgspec.json.decode((self._folder / _SPLIT).read_bytes(), type=Split)

    def _write(self, name: str, content: bytes) -> None:
        write_durably(self._folder / name, content, 0o600)

    # --- before the decision ------------------------------------------------------------------------------

    def _take_part(self, registry: Blocking, split: Split) -> None:
        before = result(REPORTS.get(registry, self._node))
        report = replace(before, waiting="") if before and before.id == split.id else Report(split.id)
        copies = split.phase in (Phase.COPY, Phase.VOTERS) and self._node in (split.founder, split.leader)
        if copies and now_s() > self._pass_ended_s + PASS_S:  # guests keep writing while the split waits
            report = replace(report, done=None)
        try:
            if split.phase.undecided and split.phase is not Phase.PREPARE and not self._folder.exists():
                self._swap(registry, split, split.aborted(f"{self._node} has lost {self._folder}"))
            elif split.phase.undecided and not result(NAMES.get(registry, split.leader)):
                self._swap(registry, split, split.aborted(f"{split.leader} left meanwhile"))
            elif report.done is not split.phase:
                report = replace(self._do(registry, split, report), done=split.phase)
            elif self._node == split.leader and split.phase.undecided:
                self._lead(registry, split)
        except (LucError, OSError) as error:
            hint = error.hint if isinstance(error, LucError) else ""
            report = replace(report, waiting=f"{error}; {hint}" if hint else str(error))
        if report != before:
            result(REPORTS.update(registry, self._node, lambda _: report))
        if split.phase in (Phase.LOCK, Phase.HOLD, Phase.VERIFY):
            self._limit_lock(registry, split)

    def _limit_lock(self, registry: Blocking, split: Split) -> None:
        self._locked_s = self._locked_s or now_s()
        if now_s() > self._locked_s + (limit_s := LOCKED_SHARE * self._config.lease.stopped_s):
            late = "; ".join(waiting_for(split, self._reports(registry, split)))
            self._swap(registry, split, split.aborted(f"no commit within {limit_s:.0f} s ({late})"))

    def _do(self, registry: Blocking, split: Split, report: Report) -> Report:
        """Complete this host's part of the phase. Raises `Busy` while that takes more steps."""
        moves, founds = self._node in split.moving, self._node == split.founder
        match split.phase:
            case Phase.PREPARE:
                return self._prepare(registry, split, report)
            case Phase.COPY:
                self._copy_chunks(registry, split)
                if founds:
                    own = self._site_reports(registry, split)
                    return replace(report, grants=report.grants or self._keys.grants(own, split.deputy))
            case Phase.VOTERS:
                self._leave_etcd(registry, split)
                self._copy_chunks(registry, split)
            case Phase.LOCK:
                if moves:
                    assert split.entry
                    self._keys.accept(
                        split.entry, self._site_reports(registry, split)[split.founder].grants[self._node]
                    )
                self._write(
                    _SPLIT, msgspec.json.encode(replace(split, names=frozenset()) if moves else split)
                )
                self.locked = self._saved().names
            case Phase.HOLD if moves:
                self._leave_etcd(registry, split)  # a restarted agent offers its vote again
                if not self.held:
                    self.must_hold = True
                    raise Busy("the agent is stopping")
            case Phase.VERIFY:
                return self._verify(registry, split, report)
            case Phase.DONE | Phase.ABORTED:
                self._end(registry, split)
                return Report(split.id)
            case _:
                pass
        return report

    def _prepare(self, registry: Blocking, split: Split, report: Report) -> Report:
        config, me = self._config, self._config.agent
        self._folder.mkdir(0o700, exist_ok=True)
        sync_folder(self._folder.parent)
        stores = image_records(_store_records(registry), "hosts").keys() & split.side_of(self._node)
        if (address := service_settings(config).own_store) and len(stores) < COPIES:
            own = msgspec.json.encode(StorageHost(address, site=me.site))
            result(IMAGE_RECORDS.put(registry, f"hosts/{self._node}/", own))
        if self._node == split.leader:  # garbage collection deletes nothing while a writer may need it
            intent = msgspec.json.encode(Intent.hold(f"the split of {split.site}"))
            result(IMAGE_RECORDS.put(registry, _GC_HOLD, intent))
        if self._node == split.founder:
            link_address = at_port(me.listen, me.transport_port + LINK_OFFSET)
            report = replace(report, entry=self._keys.found(split, link_address))
        if self._node in split.moving:
            addresses = filter(None, (me.listen, config.hypervisor.migration_address, config.images.address))
            report = replace(report, request=self._keys.request(self._node), addresses=(*addresses,))
        return replace(report, lease_s=max(config.lease.stopped_s, config.lease.ttl_s))

    def _leave_etcd(self, registry: Blocking, split: Split) -> None:
        if self._node in split.moving:
            result(IDENTITY.update(registry, "", partial(_with_gone, {self._node}, gone=True)))
            if self._services.has_voter_among(split.moving):
                raise Busy(f"the registry still has a member in {split.site}")

    def _copy_chunks(self, registry: Blocking, split: Split) -> None:
        if self._node not in (split.founder, split.leader):
            return
        is_last = split.phase is Phase.VERIFY
        if not self._copy.running:
            self._pass_began_s, self._pass_is_last = now_s(), is_last
            records = registry.snapshot()
            if not is_last:
                split = replace(split, names=Plan(self._services.tables, records, split).names)
            self._copy.begin(Side(self._services.tables, records, split, moves=self._node == split.founder))
        if not self._copy.advance():
            raise Busy(f"{self._copy.checked} chunks verified, {amount(self._copy.copied_bytes)} copied")
        took_s = now_s() - self._pass_began_s
        if not self._pass_is_last and (is_last or took_s > PASS_S):
            raise Busy(f"copying what has changed during the last {took_s:.0f} s")
        self._pass_ended_s = now_s()

    def _verify(self, registry: Blocking, split: Split, report: Report) -> Report:
        if self._node == split.leader:
            for host in split.moving:  # after an abort, each disk service rewrites its record
                result(IMAGE_RECORDS.update(registry, f"hosts/{host}/", _leaving))
        self._copy_chunks(registry, split)
        if self._node == split.founder:
            assert split.entry
            directory = result(DIRECTORY.get(registry))
            assert directory
            own = founding_records(directory, split, split.entry, unix_s())
            self._write(RECORDS, records := msgspec.msgpack.encode(self._copy.complete_records() | own))
            if split.deputy:
                return replace(report, records=self._copy.store(self._keys.seal(records)))
        if self._node == split.deputy:
            if not (keys := self._reports(registry, split)[split.founder].records):
                raise Busy(f"{split.founder} has not saved the site's records yet")
            side = Side(self._services.tables, _store_records(registry), split, moves=True)
            self._write(RECORDS, self._keys.unseal(self._copy.load(side, keys)))
        return report

    def _reports(self, registry: Blocking, split: Split) -> dict[str, Report]:
        return result(reports_of(registry, split))

    def _site_reports(self, registry: Blocking, split: Split) -> dict[str, Report]:
        """The removal of a host deletes its report. The leader then aborts the split."""
        reports = self._reports(registry, split)
        if gone := [host for host in split.moving if not reports[host].request]:
            raise Busy(f"{listed(gone, 3)} left meanwhile")
        return {host: reports[host] for host in split.moving}

    def _lead(self, registry: Blocking, split: Split) -> None:
        hosts = {NAMES.name(record.key) for record in result(NAMES.records(registry))}
        if changed := sorted(hosts ^ split.hosts):
            self._swap(registry, split, split.aborted(f"{listed(changed, 3)} joined or left meanwhile"))
            return
        reports = self._reports(registry, split)
        if any(report.done is not split.phase for report in reports.values()):
            return
        after = replace(split, phase=split.phase.following, entry=reports[split.founder].entry)
        if split.phase in (Phase.COPY, Phase.VOTERS, Phase.HOLD):
            placements = self._placements()
            plan = Plan(self._services.tables, registry.snapshot(), split, placements)
            self.uploads = [*plan.uploads()]
            whys = [*(f"{each.text}; {each.fix}" for each in plan.obstacles()), *plan.delays()]
            if split.phase is Phase.HOLD:  # stopped agents cannot resolve anything
                whys += [f"{name} has changed sides" for name in sorted(plan.names ^ split.names)]
                after = split.aborted(whys[0]) if whys else after
            elif whys:
                self.waits = True
                raise Busy(whys[0])
            elif split.phase is Phase.VOTERS:
                after = replace(
                    after, names=plan.names, lease_s=max(each.lease_s for each in reports.values())
                )
        self._swap(registry, split, after)

    def _swap(self, registry: Blocking, before: Split, after: Split) -> None:
        result(SPLIT.update(registry, "", lambda now: after if now == before else now))

    # --- after the decision -------------------------------------------------------------------------------

    def _switch(self) -> None:
        self._copy.close()
        self.switch.run()
        self._write_seeds(self._saved())
        self._release()

    def _write_seeds(self, split: Split) -> None:
        own, path = split.side_of(self._node), self._folder.with_name(SEEDS)
        places = (split.moving | split.staying).items()
        seeds = {host: at_port(place.address, place.membership_port) for host, place in places}
        kept = {seeds[host] for host in own}
        lines = [f"+{seeds[host]}" for host in own if host != self._node][:SEEDS_MAX]
        lines += [f"-{seed}" for seed in self._config.agent.seeds if seed not in kept]
        write_durably(path, "\n".join(lines).encode())

    def _release(self) -> None:
        self._bar.unlink(missing_ok=True)
        sync_folder(self._bar.parent)
        self.must_hold = self._resumed = False
        vars(self).pop("switch", None)

    def _end(self, registry: Blocking, split: Split) -> None:
        if split.phase is Phase.DONE:
            self._write_seeds(split)
        result(IDENTITY.update(registry, "", partial(_with_gone, {self._node}, gone=False)))
        result(IMAGE_RECORDS.delete(registry, _GC_HOLD))
        self._release()
        self._copy.close()
        shutil.rmtree(self._folder, ignore_errors=True)
        sync_folder(self._folder.parent)
        self.locked, self._locked_s = frozenset(), None

    def drop_moved_records(self, split: Split) -> None:
        """In the old registry, once no host of the site uses that registry."""
        with closing(self._connect()) as registry:
            side = Side(self._services.tables, registry.snapshot(), split, moves=False)
            if SPLIT.value(side.records[SPLIT.prefix]) != split:
                raise Busy("another host has finished the split")
            # In key order: an address goes before `published`, and a replica's record before its verdict.
            for key, record in sorted(side.records.items()):
                value = side.value_of(record)
                if value != record.value and not result(put(registry, key, value, record.version)):
                    raise Busy(f"{key} has changed meanwhile")


def _store_records(registry: Blocking) -> Records:
    return {record.key: record for record in result(IMAGE_RECORDS.records(registry, "hosts/"))}


def _with_gone(hosts: set[str], identity: Identity | None, *, gone: bool) -> Identity | None:
    if identity is None:
        return None
    return replace(
        identity, gone=tuple(sorted({*identity.gone} | hosts if gone else {*identity.gone} - hosts))
    )


def _leaving(store: bytes | None) -> bytes | None:
    return store and msgspec.json.encode(replace(msgspec.json.decode(store, type=StorageHost), leaves=True))
