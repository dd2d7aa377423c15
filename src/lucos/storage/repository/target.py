"""The objects of a repository, in a folder, on S3 or in another site."""

from __future__ import annotations

import errno
import os
import re
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from threading import Lock
from typing import TypeVar

import msgspec

from lucos.common.errors import AlreadyExists, InputError, Refused, UnknownObject
from lucos.images.mounts import unmounted
from lucos.images.stores.addresses import S3, folder_of, open_bucket
from lucos.images.stores.base import ChunkStore, Data, NoObject, StoreAway, StoreFailed, StoreUnusable
from lucos.images.stores.files import FileStore
from lucos.images.stores.media_errors import media_error
from lucos.images.stores.outages import TransferThreads, attempt, patiently, retried
from lucos.images.stores.packindex import sync_folders
from lucos.images.stores.packs import is_local
from lucos.images.stores.s3 import S3Settings, S3Store
from lucos.model.ready import ready
from lucos.model.ve.backup import REMOTE
from lucos.storage.repository.keys import Keys
from lucos.storage.repository.site_store import SOCKET, SiteStore

FORMAT = 1
CONFIG = "luc-backups.json"
CLAIMS = "claims/"
SITES = "luc-sites"
"""The folder with the repositories of other sites."""
SPARE_BYTES = 32 << 20
"""Free space that a backup leaves in a folder, as a prune has to write before it can delete."""
READS = 16
"""Requests under way at once."""

_S3 = S3Settings(tries=6, timeout_s=300.0, give_up_s=600.0)
"""Several packs share a link that may be slow."""
_NO_FILES = re.compile(r"[.@#].*|lost\+found|data|backups|sessions|damage|claims|luc-sites")
"""Names allowed in a new target: file system artefacts, and a repository that lost its `CONFIG`."""
_LOST_SERVER = (errno.EIO, errno.ETIMEDOUT, errno.EHOSTDOWN, errno.EHOSTUNREACH, errno.EAGAIN)

Record = TypeVar("Record")
_Store = ChunkStore | SiteStore


class Damaged(StoreFailed):
    """The target answered, and something that a backup needs is missing or not as it was written."""


class Target(msgspec.Struct, frozen=True):
    """Where a repository is, and what opens it. `credentials` for S3 have the names of AWS's variables."""

    address: str
    key: str
    credentials: dict[str, str] = {}

    def __repr__(self) -> str:
        return f"Target({self.address!r})"

    def of_site(self, site: str) -> Target:
        path, mark, options = _split(self.address)
        address = f"{path.rstrip('/')}/{SITES}/{site}{mark}{options}"
        return Target(address, Keys(self.key).of_site(site), self.credentials)

    def contains(self, address: str) -> bool:
        """Whether `address` is this repository, or that of a site in it."""
        return address in (self.address, self.of_site(site_in(address)).address)


def site_in(address: str) -> str:
    """The site in an address from `Target.of_site`, or ""."""
    path = Path(_split(address)[0])
    return path.name if path.parent.name == SITES else ""


def _split(address: str) -> tuple[str, str, str]:
    return address.partition("?") if address.startswith(S3) else (address, "", "")


@ready
class _Config(msgspec.Struct):
    format: int
    id: str = ""
    check: str = ""


class Objects:
    """An open repository. Objects get names that were never used, and only a prune replaces any."""

    def __init__(self, target: Target) -> None:
        """Raises `UnknownObject` where no repository is, and `Refused` for a wrong key."""
        self.address, self.keys = target.address, Keys(target.key)
        self._folder = _folder(target.address)
        if self._folder and not _has_config(self._folder):
            raise _absent(target.address)
        self._store = _open(target.address, target.credentials)
        self._lock = Lock()
        self._writing_bytes = 0
        self.threads = TransferThreads(READS, thread_name_prefix="backup-reads")
        try:
            with patiently(None):  # a wrong address must fail at once
                self.id = self._identify()
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        self.threads.shutdown()
        self._store.close()

    @retried
    def get(self, name: str, offset: int = 0, size_bytes: int | None = None) -> bytes:
        """Raises `NoObject`, `Damaged`, or `StoreAway` if the whole repository has gone."""
        with self._failures():
            try:
                return self._store.get(name, offset, size_bytes)
            except NoObject:
                self.check_there()
                raise
            except StoreFailed as error:
                if name == CONFIG or not (why := media_error(error)):
                    raise
        self.get(CONFIG)  # a share that has lost its server fails every read with EIO
        raise self.damaged(name, why)

    def drop_cached(self, name: str) -> None:
        """Evict an object from the page cache, so that the next read comes from the drive."""
        if isinstance(self._store, FileStore):
            self._store.drop_cached(name)

    @retried
    def has(self, name: str) -> bool:
        with self._failures():
            found = bool(self._store.has([name]))
        if not found:
            self.check_there()
        return found

    @retried
    def sizes(self, folder: str) -> dict[str, int]:
        """The objects below a folder, by the rest of their names."""
        self.check_there()
        with self._failures():
            found = {key.removeprefix(folder): size for key, size in self._store.list(folder)}
        self.check_there()
        return found

    def free_bytes(self) -> int | None:
        self.check_there()
        with self._failures():
            return self._store.free_bytes()

    @retried
    def add(self, name: str, data: Data, *, spare: bool = False) -> None:
        """Write a new object. With `spare`, fail unless a folder keeps `SPARE_BYTES` free."""
        if self._folder is None:
            with self._failures():
                added = _add_to_bucket(self._store, name, data)
                # An earlier attempt may have lost only the answer.
                if not (added or (attempt() > 1 and self._store.get(name) == data)):
                    raise AlreadyExists(f"the target {self.address} has {name} already")
            return
        with self._lock:
            self._writing_bytes += len(data)
            needed_bytes = self._writing_bytes + SPARE_BYTES
        try:
            if spare and (self.free_bytes() or 0) < needed_bytes:
                raise self._full("luc backup prune, or free other space on its drive")
            self.replace(name, data)
        finally:
            with self._lock:
                self._writing_bytes -= len(data)

    @retried
    def replace(self, name: str, data: Data) -> None:
        self.check_there()
        with self._failures():
            if isinstance(self._store, FileStore):
                self._store.put([(name, data)], vouch=False)
            else:
                self._store.put([(name, data)])
        self.check_there()

    def delete(self, names: Iterable[str]) -> None:
        if gone := [*names]:
            self._delete(gone)

    @retried
    def _delete(self, names: list[str]) -> None:
        self.check_there()
        with self._failures():
            self._store.delete(names)

    def write(self, name: str, record: object) -> None:
        self.add(name, b"".join(self.keys.cipher(name).encrypt(msgspec.json.encode(record))))

    def read(self, name: str, kind: type[Record]) -> Record:
        """Read and decrypt a record. Raises `NoObject` and `Damaged`."""
        try:
            return msgspec.json.decode(self.keys.cipher(name).decrypt(self.get(name)), type=kind)
        except (ValueError, msgspec.MsgspecError) as error:
            raise self.damaged(name, error) from None

    def read_all(
        self, name: Callable[[str], str], ids: Iterable[str], kind: type[Record]
    ) -> dict[str, Record | Damaged]:
        """The records with these ids, but for those that were deleted meanwhile."""

        def read(each: str) -> tuple[str, Record | Damaged | None]:
            try:
                return each, self.read(name(each), kind)
            except NoObject:
                return each, None
            except Damaged as error:
                return each, error

        return {each: found for each, found in self.threads.map(read, ids) if found is not None}

    def damaged(self, name: str, why: object) -> Damaged:
        hint = "luc backup verify names the backups that need it"
        return Damaged(f"{name} of the target {self.address} is damaged: {why}", hint=hint)

    def check_there(self) -> None:
        """Raise `StoreAway` if the target was unmounted, as writes would fill the underlying drive."""
        if self._folder and not _has_config(self._folder):
            raise StoreUnusable(f"the target {self.address} has gone", hint="mount it again")

    def _identify(self) -> str:
        try:
            config = msgspec.json.decode(self.get(CONFIG), type=_Config)
        except NoObject:
            raise _absent(self.address) from None
        except (msgspec.MsgspecError, UnicodeError) as error:
            hint = "delete that file, then add the target again with its key"
            raise Damaged(f"{CONFIG} of the target {self.address} is damaged: {error}", hint=hint) from None
        if config.format != FORMAT:
            text = (
                f"the backups in {self.address} have format {config.format}, and this release reads {FORMAT}"
            )
            raise Refused(text, hint="use a later release of LUC OS")
        if config.check != self.keys.check:
            hint = "use the key that was printed when this target was first added"
            raise Refused(f"wrong key: the backups in {self.address} were made with another one", hint=hint)
        return config.id

    def _full(self, cure: str) -> StoreFailed:
        hint = f"{cure}. Delete none of its files: backups share them"
        return StoreFailed(f"the target {self.address} is full", hint=hint)

    @contextmanager
    def _failures(self) -> Iterator[None]:
        try:
            yield
        except StoreFailed as error:
            if isinstance(self._store, SiteStore):  # the other site has explained it
                raise
            if isinstance(cause := error.__cause__, OSError) and cause.errno in (errno.ENOSPC, errno.EDQUOT):
                cure = f"free {SPARE_BYTES >> 20} MiB on its drive, which luc backup prune needs"
                raise self._full(cure) from error
            self.check_there()
            raise _failed(self.address, self._store, error) from error


def exists(address: str, credentials: Mapping[str, str]) -> bool:
    if folder := _folder(address):
        return _has_config(folder)
    with _opened(address, credentials) as store:
        try:
            store.get(CONFIG)  # the answer to a HEAD request would not explain a refusal
        except NoObject:
            return False
        return True


def create(target: Target) -> None:
    config = msgspec.json.encode(_Config(FORMAT, uuid.uuid4().hex, Keys(target.key).check)) + b"\n"
    taken = AlreadyExists(f"{target.address} has backups already", hint="add it with its key")
    if exists(target.address, target.credentials):
        raise taken
    if folder := _folder(target.address):
        _check_new(folder)
    with _opened(target.address, target.credentials) as store:
        if folder:  # `create` needs hard links, which exFAT and some file servers lack
            store.put([(CONFIG, config)])
        else:
            if _is_unconditional(store):
                _claim(store, target)
            if not _add_to_bucket(store, CONFIG, config):
                raise taken
        if store.get(CONFIG) != config:
            raise taken


def create_for_site(target: Target, site: str) -> None:
    Objects(target).close()  # fails if the drive is not mounted
    if folder := _folder(target.address):
        with suppress(OSError):  # `create` reports it
            (folder / SITES).mkdir(0o700)
    create(target.of_site(site))
    if folder:
        sync_folders({str(folder), str(folder / SITES)})


def _is_unconditional(store: _Store) -> bool:
    return isinstance(store, S3Store) and not store.has_conditional_writes()


def _add_to_bucket(store: _Store, name: str, data: Data) -> bool:
    """Returns False if the object exists. All names but `CONFIG` are random, so writers do not race."""
    if not _is_unconditional(store):
        return store.create(name, data)  # servers that forbid overwriting know a new object by the condition
    if store.has([name]):
        return False
    store.put([(name, data)])
    return True


def _claim(store: _Store, target: Target) -> None:
    """Each creator writes its claim before it lists, so at most one key gets to write `CONFIG`."""
    own = CLAIMS + Keys(target.key).check
    store.put([(own, b"")])
    if any(entry.key != own for entry in store.list(CLAIMS)):
        with suppress(StoreFailed):  # append-only credentials
            store.delete([own])
        hint = f"add it with its key, or use another prefix; if it has no backups, delete {CLAIMS} there"
        raise AlreadyExists(f"{target.address} is claimed for another key", hint=hint)


def _check_new(folder: Path) -> None:
    if point := unmounted(folder):
        text = f"nothing is mounted at {point}, so backups in {folder} would fill this host's own drive"
        raise Refused(text, hint=f"mount {point}")
    if not os.path.isdir(folder.parent):
        raise InputError(f"there is no folder {folder.parent}", hint="mount it, or make it")
    try:
        names = os.listdir(folder) if os.path.lexists(folder) else []
    except OSError as error:
        raise InputError(f"{folder}: {error.strerror}") from None
    if not all(map(_NO_FILES.fullmatch, names)):
        raise InputError(f"{folder} has other files", hint=f"name a new folder, such as {folder / 'luc'}")


def _folder(address: str) -> Path | None:
    if address.startswith((S3, REMOTE)):
        return None
    if re.match(r"(?!file:)[\w.@+-]+:", address) or not (folder := folder_of(address)):
        hint = "a target is a folder or s3://BUCKET[/PREFIX][?endpoint=URL&region=NAME]; mount a share first"
        raise InputError(f"{address!r} cannot be a target of backups", hint=hint)
    return folder


def _has_config(folder: Path) -> bool:
    try:
        os.stat(folder / CONFIG)
    except (FileNotFoundError, NotADirectoryError):
        return False
    except OSError as error:
        raise _kind(error)(f"the target {folder} failed: {error.strerror}") from None
    return True


def _open(address: str, credentials: Mapping[str, str]) -> _Store:
    if address.startswith(REMOTE):
        return SiteStore(address, credentials.get(SOCKET, ""))
    folder = _folder(address)
    # A local drive may also hold the disks of guests.
    return FileStore(folder, reserve=is_local(folder)) if folder else open_bucket(address, credentials, _S3)


def _absent(address: str) -> UnknownObject:
    folder = _folder(address)
    if point := folder and unmounted(folder):
        return UnknownObject(
            f"there are no backups in {address}: nothing is mounted at {point}", hint=f"mount {point}"
        )
    hint = "is it mounted on this host?" if folder else "check the bucket and the prefix"
    if site := site_in(address):
        hint = f"{site} may never have used this target; otherwise, {hint}"
    return UnknownObject(f"there are no backups in {address}: {CONFIG} is missing", hint=hint)


@contextmanager
def _opened(address: str, credentials: Mapping[str, str]) -> Iterator[_Store]:
    with closing(_open(address, credentials)) as store:
        try:
            yield store
        except StoreFailed as error:
            raise _failed(address, store, error) from error


def _kind(error: Exception) -> type[StoreAway]:
    """Whether waiting may help. A share that has lost its server fails with one of `_LOST_SERVER`."""
    cause = error.__cause__ or error
    lost = isinstance(cause, OSError) and cause.errno in _LOST_SERVER
    return StoreAway if lost or isinstance(error, StoreAway) else StoreUnusable


def _failed(address: str, store: _Store, error: StoreFailed) -> StoreAway:
    why = error.message.removeprefix(f"store {store.name}: ")
    hint = "backups need the rights to list, read and create; a prune also to replace and delete"
    if re.search("AccessDenied|403 Forbidden|401 Unauthorized", why):
        return StoreUnusable(
            f"the target {address} refuses these credentials, or this use of them: {why}", hint=hint
        )
    if "error sending request" in why:
        return StoreAway(
            f"the target {address} does not answer", hint="check its server, its address and its certificate"
        )
    if re.search("redirect without LOCATION|AuthorizationHeaderMalformed", why):
        hint = "name the bucket's region: export AWS_REGION, or add region=NAME to the address"
        return StoreUnusable(f"the target {address} failed: {why}", hint=hint)
    denied = re.search("Permission denied|Read-only", why)
    return _kind(error)(f"the target {address} failed: {why}", hint=hint if denied else "")
