"""Decides whether data in the image store is safe: whether two hosts that answer have each of its blocks.

A replica gets only what the store lacks, so a replicated disk is no safer than its base version. Each host
counts the bases of its own disks. The host that repairs the store also counts all versions of all images.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from itertools import islice
from math import inf
from pathlib import Path
from threading import Event, Lock, Thread
from time import monotonic

from lucos.common.errors import LucError, UnknownObject
from lucos.common.plain import listed
from lucos.disks.store.storage_hosts import StorageHosts
from lucos.images.blobs import Blobs, Version
from lucos.images.blobs.catalogue import unpack_name
from lucos.images.blobs.maintenance.copy_count import CopyCount, generation_of
from lucos.images.stores.base import objects_in
from lucos.model.vm.redundancy import SAFE_COPIES, UNCOUNTED, UNREPLICATED, StoreCopies

COPY_COUNT = "copy-count"
"""The file, beside the folder of the disks, that keeps the count while no service runs."""
POLL_S, LIST_MAX_S = 5.0, 60.0
SLICE_S = 0.5
"""A long count alternates work and pauses of this length, as this process also serves guests."""
REST_FACTOR = 20
"""Periodic work pauses for this multiple of its duration."""
ANSWER_S, STALE_S = 1.0, 180.0
REPAIR_S = 300.0
NAMED_MAX, LOSSES_MAX = 200, 20

NO_COPY = "some of its blocks in the image store have no readable copy"
IN_BACKUP = "some of its blocks are only in its backup so far"
_FIX = "hosts restore the copies automatically; if this lasts: luc doctor --all, luc image verify"


class ConfiguredHosts:
    """Stands in for `StorageHosts` where the configuration lists the stores. Their URLs name the hosts."""

    def __init__(self, blobs: Blobs, *, offers: bool) -> None:
        self.offers = offers
        self.listed = self.staying = self.heard = {provider.store.name for provider in blobs.providers.all}


class CopyCounter:
    """Counts the copies in the store that the hosts in `storage_hosts` share.

    `repair` requests a repair pass.
    """

    def __init__(
        self,
        blobs: Blobs,
        storage_hosts: StorageHosts | ConfiguredHosts,
        repair: Callable[[], None] = lambda: None,
        file: Path | None = None,
    ) -> None:
        self._blobs, self._storage_hosts, self._repair, self._file = blobs, storage_hosts, repair, file
        self._count = CopyCount(blobs)
        if file:
            self._count.load(file)
        self._hosts: dict[bytes, str] = {}  # by the generations of their stores
        self._bases: list[Version] = []
        self._images: dict[str, list[list[Version]]] = {}  # the versions of each blob of each image
        self._health: StoreCopies | None = None
        self._probed_s = self._list_s = self._pass_s = self._repair_s = -inf
        self._worked_s = 0.0
        self._counting = Lock()
        self._wake, self._answered, self._closing = Event(), Event(), Event()
        self._thread = Thread(target=self._run, name="count", daemon=True)
        self._thread.start()

    def risks(self, versions: Sequence[Version | None]) -> list[str]:
        """Why each base version of this host's disks is not safe, or "". Waits `ANSWER_S` at most."""
        self._bases = [*filter(None, versions)]
        if self._bases:
            answered = self._answered
            self._wake.set()
            answered.wait(ANSWER_S)
        return [self._risk([version]) if version else UNCOUNTED for version in versions]

    def store_health(self, fresh: bool = False) -> StoreCopies | None:
        """The latest count of image copies; None if stale or made by another host. `fresh` recounts."""
        if fresh:
            with self._counting:
                self._list_s = self._pass_s = -inf
                while not (self._step(Event(), everything=True) or self._closing.is_set()):
                    pass
                return self._health
        return self._health if self._leads and monotonic() < self._probed_s + STALE_S else None

    def close(self) -> None:
        self._closing.set()
        self._wake.set()
        self._thread.join()
        if self._file:
            with self._counting:
                self._count.save(self._file)

    @property
    def _present(self) -> set[str]:
        return self._storage_hosts.heard & self._storage_hosts.staying

    @property
    def _leads(self) -> bool:
        if isinstance(self._storage_hosts, ConfiguredHosts):
            return self._storage_hosts.offers
        return min(self._present, default="") == self._storage_hosts.node

    # --- Verdicts ---------------------------------------------------------------------------------------

    @property
    def keeps_one_copy(self) -> bool:
        """Whether the store answers, and is configured with too few hosts for a second copy."""
        hosts = self._present.intersection([*self._hosts.values()])
        return 0 < len(hosts) < SAFE_COPIES and len(self._storage_hosts.listed) < SAFE_COPIES

    def _risk(self, versions: Collection[Version]) -> str:
        if monotonic() > self._probed_s + STALE_S:
            return UNCOUNTED
        if len(hosts := self._present.intersection(self._hosts.values())) < SAFE_COPIES:
            if hosts and self.keeps_one_copy:
                return f"{UNREPLICATED}, on {min(hosts)}"
            return f"the image store is only on {min(hosts)}" if hosts else "the image store does not answer"
        if set() in (short := self._short(versions)):
            return IN_BACKUP if any(it.needs_backup for it in versions) else NO_COPY
        if short:
            only = " or ".join(sorted(set().union(*short)))
            return f"some of its blocks in the image store are only on {only}"
        return UNCOUNTED if None in map(self._count.placements, versions) else ""

    def _short(self, versions: Collection[Version]) -> list[set[str]]:
        """The hosts of the blocks that have too few copies."""
        hosts, present = self._hosts, self._present
        placements = {each for version in versions for each in self._count.placements(version) or ()}
        holders = (present.intersection(map(hosts.get, each)) for each in placements)
        return [each for each in holders if len(each) < SAFE_COPIES]

    def _judge(self) -> StoreCopies:
        risks, degraded = {}, {}
        for name, blobs in self._images.items():
            if why := self._risk([version for versions in blobs for version in versions]):
                degraded[name] = why
                if why := self._risk([version for versions in blobs for version in versions[-1:]]):
                    risks[name] = why
        problems = [
            f"{listed([name for name in degraded if degraded[name] == why], 3)}: {why}"
            for why in sorted({*degraded.values()}, key=lambda why: (why == UNCOUNTED, why))
        ]
        if silent := sorted(self._storage_hosts.staying.difference(self._hosts.values())):
            problems.insert(0, f"the image store on {listed(silent)} does not answer")
        others = "the image store is degraded" if len(risks) > NAMED_MAX else ""
        named = dict(islice(risks.items(), NAMED_MAX))
        fix = (
            _FIX
            if isinstance(self._storage_hosts, StorageHosts)
            else "luc doctor --all, then luc image verify --repair"
        )
        return StoreCopies(
            "; ".join(problems),
            fix if problems else "",
            named,
            others,
            len(self._storage_hosts.listed),
            self._only_on(degraded),
            uncounted=len(self._storage_hosts.listed) > 1
            and None in map(self._count.placements, self._versions()),
        )

    def _only_on(self, images: Collection[str]) -> dict[str, str]:
        if images and len(self._storage_hosts.listed) == 1:
            return {min(self._storage_hosts.listed): listed(sorted(images), LOSSES_MAX)}
        found: dict[str, list[str]] = {}
        for name in sorted(images):
            short = self._short([version for versions in self._images[name] for version in versions])
            for host in {min(holders, default="") for holders in short}:
                found.setdefault(host, []).append(name)
        return {host: listed(names, LOSSES_MAX) for host, names in found.items()}

    # --- In the background ------------------------------------------------------------------------------

    def _run(self) -> None:
        done = False
        while not self._closing.is_set():
            asked = self._wake.wait(POLL_S if done else SLICE_S)
            self._wake.clear()
            answered, self._answered = self._answered, Event()
            with self._counting:
                if not (leads := self._leads):
                    self._health, self._list_s = None, -inf
                if (asked or leads or not done) and not self._closing.is_set():
                    done = self._step(answered, everything=leads)

    def _step(self, answered: Event, *, everything: bool) -> bool:
        """Count for a while, this host's bases first. Returns whether the pass is complete."""
        self._probe()
        if monotonic() >= self._pass_s:
            self._count.next_pass()
            self._pass_s, self._worked_s = inf, 0.0
        done = self._advance(self._bases)
        answered.set()
        if everything:
            try:
                done &= self._count_images()
            except (LucError, OSError) as error:
                text = f"the copies in the image store cannot be counted: {error}"
                self._health = StoreCopies(
                    text, "luc doctor --all", {}, UNCOUNTED, len(self._storage_hosts.listed), uncounted=True
                )
        if done and self._pass_s == inf:
            # No repair can add a copy until a second host answers, which starts a pass.
            limit_s = inf if len(self._hosts) < SAFE_COPIES else self._worked_s + REPAIR_S
            self._pass_s = monotonic() + min(REST_FACTOR * self._worked_s, limit_s)
        return done

    def _advance(self, versions: list[Version]) -> bool:
        began_s = monotonic()
        done = len(self._storage_hosts.listed) < SAFE_COPIES or self._count.count(versions, began_s + SLICE_S)
        self._worked_s += monotonic() - began_s
        return done

    def _probe(self) -> None:
        providers, present = self._blobs.providers, self._present
        if isinstance(self._storage_hosts, ConfiguredHosts):
            hosts = {url: url for url in present}
        else:
            hosts = {
                f"luc://{it.address}": node
                for node, it in self._storage_hosts.listed.items()
                if node in present
            }
        asked = [provider for provider in providers.all if provider.store.name in hosts]
        asked.sort(key=lambda provider: (not provider.near, provider.site != providers.settings.site))
        answers = providers.each(asked, lambda provider: generation_of(provider.store))
        stores = {answer: it.store for it, answer in answers.items() if isinstance(answer, bytes)}
        if stores.keys() != self._hosts.keys() and self._pass_s < inf:
            self._pass_s = self._repair_s = -inf
        self._count.stores = stores
        self._hosts = {generation: hosts[store.name] for generation, store in stores.items()}
        self._probed_s = monotonic()

    def _count_images(self) -> bool:
        if (began_s := monotonic()) >= self._list_s:
            self._list_images()
            self._list_s = monotonic() + min(REST_FACTOR * (monotonic() - began_s), LIST_MAX_S)
        done = self._advance(self._versions())
        self._health = self._judge()
        if done and self._leads and monotonic() >= self._repair_s and self._needs_repair():
            self._repair_s = monotonic() + REPAIR_S
            self._repair()
        return done

    def _needs_repair(self) -> bool:
        """Whether to repair now: not while a host may only be rebooting, or a restore is copying."""
        if isinstance(storage_hosts := self._storage_hosts, ConfiguredHosts):
            return False
        if len(self._hosts) < SAFE_COPIES or storage_hosts.staying - storage_hosts.heard - storage_hosts.lost:
            return False
        return any(self._short(self._versions())) and not self._blobs.awaits_restore(failed=False)

    def _versions(self) -> list[Version]:
        return [version for blobs in self._images.values() for versions in blobs for version in versions]

    def _list_images(self) -> None:
        """List all images in two requests, plus one per blob that has a new or degraded version."""
        shelf = self._blobs.versions.shelf
        names, numbers = objects_in(self._blobs.records.home, "names/"), shelf.at_home()
        known = {each[0].blob: each for blobs in self._images.values() for each in blobs if each}

        def versions_of(blob: str) -> list[Version]:
            versions = known.get(blob)
            if versions and [versions[-1].number] == numbers.get(blob, [])[-1:] and not self._short(versions):
                return versions
            with suppress(UnknownObject):  # deleted meanwhile
                return [it for it in self._blobs.log(blob)[::-1] if not self._blobs.is_in_backup(it)]
            return []

        images = (unpack_name(key, data) for key, data in names.items())
        self._images = {it.name: [*map(versions_of, (it.blob, *it.parts.values()))] for it in images}


class ConfiguredStore:
    """For configured stores that need no count: a shared folder, S3, or hosts that keep one copy."""

    def __init__(self, blobs: Blobs) -> None:
        self.hosts = [it.store.name for it in blobs.providers.all if it.store.name.startswith("luc://")]
        self._risk = f"{UNREPLICATED}, on {listed(self.hosts)}" if self.hosts else ""
        self.keeps_one_copy = bool(self.hosts)

    def risks(self, versions: Sequence[Version | None]) -> list[str]:
        return [self._risk] * len(versions)

    def store_health(self, fresh: bool = False) -> StoreCopies | None:  # noqa: ARG002
        fix = 'set stores = ["luc:"] and offer = true under [images] on all hosts (docs/how-to/images.md)'
        return (
            StoreCopies(self._risk, fix, others=self._risk, uncounted=True) if self._risk else StoreCopies()
        )
