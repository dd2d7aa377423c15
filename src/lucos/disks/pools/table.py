"""This host's pools and their health. The records are local, so a host boots with them without a quorum."""

from __future__ import annotations

import errno
import logging
import os
import secrets
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from threading import RLock, Thread
from time import monotonic
from typing import Literal

import msgspec
from msgspec.structs import replace

from lucos.common.atomic_files import sync_folder, write_durably
from lucos.common.cephfs import is_on_cephfs
from lucos.common.child_processes import avoid_vfork
from lucos.common.errors import AlreadyExists, OperationFailed, Refused, UnknownObject
from lucos.common.plain import counted
from lucos.disks.pools.layout import (
    MARKER,
    MEMORY_FILES,
    POOLS,
    REPLICAS,
    SHARED,
    folder_name,
    is_mounted,
    name_of,
)
from lucos.disks.pools.shared import PROOF, check_share
from lucos.disks.pools.watchdog import SILENT, bounded, is_silent
from lucos.images import file_systems
from lucos.images.mounts import file_system, mount_options, unmounted
from lucos.model.ready import ready
from lucos.model.vm.pools import DEFAULT_POOL, PoolName, PoolRow

POOLS_MAX = 32
SLOW_S, HUNG_S = 30.0, 120.0
"""A pool whose test write takes so long is unavailable, and then counts as failed."""
PROBE_WAIT_S = 2.0
NOT_MOUNTED = "is not mounted"
_NOT_THE_DRIVE = (errno.ENOSPC, errno.EDQUOT, errno.EMFILE, errno.ENFILE, errno.ENOMEM)
_HIDDEN = ("/home", "/root", "/run/user")
"""By `ProtectHome` in luc-disks.service."""

log = logging.getLogger(__name__)


class PoolChange(msgspec.Struct, frozen=True):
    verb: Literal["add", "drain", "undrain", "remove"]
    name: PoolName
    path: str = ""
    to: str = ""
    force: bool = False
    dry_run: bool = False


@ready
class PoolRecord(msgspec.Struct, frozen=True):
    """A release that does not know the `kind` leaves the pool alone."""

    path: str
    kind: Literal["local", "shared"] = "local"
    drain_to: str = ""
    clones: bool = False


class _Pool:
    """Probes run in a thread, as a failing drive may block them."""

    def __init__(self, link: Path, record: PoolRecord) -> None:
        self.link, self.record = link, record
        self._has_old_proofs = record.kind == "shared"
        if record.kind == "shared":
            avoid_vfork()
        self.size_bytes = self.free_bytes = 0
        self._problem = SILENT
        self._thread, self._began_s = Thread(), 0.0

    @property
    def problem(self) -> str:
        return SILENT if self.silent_s > SLOW_S else self._problem

    @property
    def silent_s(self) -> float:
        return monotonic() - self._began_s if self._thread.is_alive() else 0.0

    def probe(self, wait_s: float) -> None:
        if not self._thread.is_alive():
            self._began_s, self._thread = monotonic(), Thread(target=self._probe, name="pool", daemon=True)
            self._thread.start()
        self._thread.join(max(self._began_s + wait_s - monotonic(), 0.0))

    def _probe(self) -> None:
        try:
            with open(self.link / MARKER, "r+b", buffering=0) as file:
                usage = shutil.disk_usage(self.link)
                self.size_bytes, self.free_bytes = usage.used + usage.free, usage.free
                file.write(self.link.name.encode())
                os.fdatasync(file.fileno())
            if self._has_old_proofs:  # of a service that was killed
                self._has_old_proofs = False
                for proof in filter(Path.is_file, [*self.link.glob(f"*/{PROOF}*")]):
                    proof.unlink()
        except (FileNotFoundError, NotADirectoryError):
            self._problem = NOT_MOUNTED
        except OSError as error:
            self._problem = "" if error.errno in _NOT_THE_DRIVE else f"has failed: {error.strerror}"
        else:
            self._problem = ""


class PoolTable:
    """The pools by key. `disks` is the default pool's folder of disks. Thread-safe."""

    def __init__(self, disks: Path) -> None:
        self._disks, self._folder = disks, disks.with_name(POOLS)
        self._lock, self._probing = RLock(), RLock()
        self._pools: dict[str, _Pool] = {}  # replaced as a whole, so readers need no lock
        for file in self._folder.glob("*.json"):
            try:
                record = msgspec.json.decode(file.read_bytes(), type=PoolRecord)
            except (OSError, msgspec.MsgspecError) as error:
                log.error("the pool in %s is not used: %s", file, error)
            else:
                self._pools[file.stem] = _Pool(file.with_suffix(""), record)
        self.probe(5 * PROBE_WAIT_S)

    def probe(self, wait_s: float = PROBE_WAIT_S) -> None:
        with self._probing:
            for pool in self._pools.values():
                pool.probe(wait_s)

    @property
    def keys(self) -> list[str]:
        return ["", *self._pools]

    def row(self, key: str) -> PoolRow:
        if not key:
            _, used, free = shutil.disk_usage(self._disks)
            return PoolRow(DEFAULT_POOL, "", str(self._disks.parent), used + free, free)
        it = self._pools[key]
        record, sizes = it.record, (it.size_bytes, it.free_bytes)
        row = PoolRow(name_of(key), "", record.path, *sizes, it.problem, record.drain_to)
        return replace(row, shared=record.kind == "shared", clones=record.clones)

    def problem(self, key: str) -> str:
        """Why the pool cannot be used now, as a clause; "" if it can."""
        why = self._fault(key)
        return why and f"the pool {name_of(key)} {why}"

    def _fault(self, key: str) -> str:
        if not key:
            return ""
        if pool := self._pools.get(key):
            why = pool.problem or ("" if is_mounted(self._disks, key) else NOT_MOUNTED)
            return SILENT if why and is_silent(pool.link) else why
        return "was removed" if self.is_removed(key) else "has an unreadable record"

    def hangs(self, key: str) -> bool:
        """Whether a call to the pool would block. Asks no drive."""
        return (pool := self._pools.get(key)) is not None and (pool.problem == SILENT or is_silent(pool.link))

    def has_failed(self, key: str) -> bool:
        """Whether the pool has a problem, and is not merely slow."""
        if not (why := self._fault(key)):
            return False
        return not (why == SILENT and (pool := self._pools.get(key)) and pool.silent_s < HUNG_S)

    def is_removed(self, key: str) -> bool:
        return key not in self.keys and not (self._folder / f"{key}.json").exists()

    def check(self, key: str) -> None:
        if why := self.problem(key):
            raise Refused(why, hint="luc pool ls shows the pools")

    def resolve(self, name: str) -> str:
        """The key of the pool `name`, or of the pool that it is drained to. Raises `UnknownObject`."""
        pool = self._pools.get(key := self._key(name))
        return self.resolve(pool.record.drain_to) if pool and pool.record.drain_to else key

    def choose(self, name: str) -> str:
        """Like `resolve`, for a new disk. An unavailable pool is unknown, too."""
        if why := self.problem(key := self.resolve(name)):
            raise UnknownObject(why, hint="luc pool ls shows the pools")
        return key

    def apply(self, change: PoolChange, count_disks: Callable[[str], int]) -> None:
        if change.name == DEFAULT_POOL:
            hint = "luc set VM --pool NAME moves a VM's disks, and luc host drain empties a host"
            raise Refused(f"the pool {DEFAULT_POOL} is built in, and cannot be changed", hint=hint)
        try:
            with self._lock:
                if change.verb == "add":
                    self._add(change)
                elif change.verb == "remove":
                    self._remove(change, count_disks)
                else:
                    self._drain(change)
        except OSError as error:
            raise OperationFailed(f"{error.filename or change.name}: {error.strerror}") from error

    def _key(self, name: str) -> str:
        for key in self.keys:
            if name_of(key) == name:
                return key
        raise UnknownObject(f"the host has no pool {name}", hint="luc pool add adds one")

    def _add(self, change: PoolChange) -> None:
        if not (change.path.startswith("/") and change.path.isprintable()):
            raise Refused(f"{change.path!r} is not an absolute path", hint="write it as /mnt/nvme")
        name, path = change.name, Path(bounded(Path(change.path), lambda: os.path.realpath(change.path)))
        for key in (key for key in self._pools if name_of(key) == name):
            if why := self.problem(key):
                raise AlreadyExists(
                    why, hint=f"mount it; for a new drive, first luc pool rm {name} --host HOST"
                )
            if (known := self._pools[key].record.path) != str(path):
                raise AlreadyExists(f"the pool {name} exists, at {known}", hint="choose another name")
            return
        for key in (key for key, it in self._pools.items() if it.record.path == str(path) and not it.problem):
            raise AlreadyExists(
                f"{path} is already the pool {name_of(key)}", hint="use that pool, or another drive"
            )
        if len(self._pools) >= POOLS_MAX:
            raise Refused(f"a host has at most {POOLS_MAX} pools", hint="luc pool rm removes one")
        bounded(path, lambda: self._check_path(path))
        shared = file_systems.named(file_system(path)).shared
        clones = shared and bounded(path, lambda: check_share(path, mount_options(path)))
        if change.dry_run:
            return
        key = f"{name}.{SHARED * shared}{secrets.token_hex(6)}"
        folder = path / folder_name(key)
        for each in (folder, folder / self._disks.name, folder / REPLICAS, self._folder):
            each.mkdir(mode=0o700, exist_ok=True)
        write_durably(folder / MARKER, key.encode())
        sync_folder(path)
        sync_folder(self._folder.parent)
        pool = _Pool(
            self._folder / key, PoolRecord(str(path), "shared" if shared else "local", clones=clones)
        )
        pool.link.symlink_to(folder)
        self._save(pool, pool.record)
        pool.probe(PROBE_WAIT_S)
        self._pools = self._pools | {key: pool}

    def _check_path(self, path: Path) -> None:
        mount = "mount the drive there, and enter it in /etc/fstab"
        if any(map(path.is_relative_to, (*_HIDDEN, str(self._disks.parent.resolve())))):
            raise Refused(f"{path} is in a home folder, or in the state folder", hint="mount it below /mnt")
        if point := unmounted(path):
            raise Refused(f"{point} is not mounted", hint=f"mount {point}")
        if not path.is_dir():
            raise Refused(f"there is no folder {path}", hint=mount)
        if not file_systems.named(kind := file_system(path)).holds_pools:
            raise Refused(f"{path} is on {kind}, and a pool needs a drive, NFS or the kernel's CephFS")
        if kind == "ceph" and not is_on_cephfs(path):
            raise Refused("this kernel's CephFS client is too old", hint="install Linux 6.1 or later")
        taken = {f"the pool {name_of(key)}": it.link for key, it in self._pools.items() if not it.problem}
        for what, other in (taken | {f"the pool {DEFAULT_POOL}": self._disks, "/": Path("/")}).items():
            if path.stat().st_dev == other.stat().st_dev:
                raise Refused(f"{path} is on the same file system as {what}", hint=mount)
        if not os.access(path, os.W_OK):
            raise Refused(f"{path} is read-only", hint=f"mount -o remount,rw {path}")

    def _drain(self, change: PoolChange) -> None:
        pool = self._pools[key := self._key(change.name)]
        if change.to:
            self.check(target := self._key(change.to))
            if target == key:
                raise Refused(f"the pool {change.to} cannot be drained to itself", hint="change --to")
            if self.row(target).drain_to:
                raise Refused(f"the pool {change.to} takes no disks while it is drained", hint="change --to")
        if not change.dry_run:
            self._save(pool, replace(pool.record, drain_to=change.to))

    def _remove(self, change: PoolChange, count_disks: Callable[[str], int]) -> None:
        name, before = change.name, self._pools
        pool, problem = before[key := self._key(name)], self.problem(key)
        for other in (name_of(it) for it in before if before[it].record.drain_to == name):
            raise Refused(f"the pool {other} is drained to {name}", hint=f"remove or undrain {other} first")

        def check_empty() -> None:
            drain = f"luc pool drain {name} moves them; replicas of deleted disks go within minutes"
            if (count := count_disks(key)) and not (change.force and problem):
                hint = "mount it, or give them up with --force" if problem else drain
                raise Refused(f"the pool {name} holds {counted(count, 'disk')}, counting replicas", hint=hint)

        check_empty()
        for file in () if problem else pool.link.glob(f"{MEMORY_FILES}/*.sav*"):
            if any(self._disks.with_name(MEMORY_FILES).glob(f"{file.stem}.sav*")):
                raise Refused(
                    f"the pool {name} holds the memory of {file.stem}", hint="resume or kill that VM"
                )
        if change.dry_run:
            return
        # A new disk gets its record, then checks its pool. So it either counts below, or fails.
        self._pools = {it: before[it] for it in before if it != key}
        try:
            check_empty()
            (self._folder / f"{key}.json").unlink()
        except BaseException:
            self._pools = before
            raise
        with suppress(OSError):  # files that no record names stay
            folder = pool.link.readlink()
            pool.link.unlink()
            if not problem:
                (folder / self._disks.name).rmdir()
                (folder / REPLICAS).rmdir()
                shutil.rmtree(folder / MEMORY_FILES, ignore_errors=True)
                (folder / MARKER).unlink()
                folder.rmdir()
        sync_folder(self._folder)

    def _save(self, pool: _Pool, record: PoolRecord) -> None:
        write_durably(self._folder / f"{pool.link.name}.json", msgspec.json.encode(record))
        pool.record = record
