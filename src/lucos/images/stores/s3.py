"""Objects in an S3-compatible bucket (AWS, Ceph's radosgw, MinIO, Garage), through obstore."""

from __future__ import annotations

import html
import os
import re
import threading
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import wait
from datetime import timedelta
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Literal, TypeVar

import msgspec

from lucos.common.backoff import Backoff
from lucos.common.errors import EnvironmentMissing, InputError
from lucos.common.retries import Attempts
from lucos.common.thread_pool import ThreadPool
from lucos.images.stores.base import Data, Entry, NoObject, StoreAway, StoreFailed

if TYPE_CHECKING:
    from obstore import GetOptions
    from obstore.store import S3Config
    from obstore.store import S3Store as Bucket

THREADS = 16
"""Requests of one call under way at once."""
LISTED = 1000
"""Objects per answer when listing."""
TIMED_BYTES = 1 << 20
"""The client cannot time the silence of an upload, so each such part of a request gets `timeout_s`."""
REASON_CHARS_MAX = 600

PROOF = ".created-once"
"""The object used to test for conditional writes; `list` omits it."""
MARK = "luc-creator"
"""The metadata key by which a creator recognises its own object after a lost reply."""

CREDENTIALS: dict[str, Literal["access_key_id", "secret_access_key", "session_token"]] = {
    "AWS_ACCESS_KEY_ID": "access_key_id",
    "AWS_SECRET_ACCESS_KEY": "secret_access_key",
    "AWS_SESSION_TOKEN": "session_token",
}

_NEEDS_CHECKSUM = re.compile(r"(Content-MD5|x-amz-checksum-)[^<]* required")
_NOT_IMPLEMENTED = re.compile(r"NotImplemented|501 Not Implemented")
_OUTAGE = re.compile(r"^(408|429|50[234]) |error sending request|response body|timed out")

_S = TypeVar("_S")
_T = TypeVar("_T")


class S3Settings(msgspec.Struct, frozen=True):
    """A request that the server fails at is made `tries` times at most, after growing pauses.

    `timeout_s` is for one try, `connect_s` for its connection, and no try begins after `give_up_s`.
    """

    tries: int = 5
    pause_s: float = 0.1
    connect_s: float = 5.0
    timeout_s: float = 30.0
    give_up_s: float = 60.0


class S3Store:
    """A `ChunkStore` under `prefix` in an existing bucket.

    Credentials, and what else is not given here, come from the `AWS_*` variables or the machine's role.
    `create` needs conditional writes, which the server has to prove first.
    """

    waits = True

    def __init__(
        self,
        bucket: str,
        prefix: str = "",
        *,
        endpoint: str = "",
        region: str = "",
        settings: S3Settings = S3Settings(),  # noqa: B008 - immutable
        credentials: Mapping[str, str] | None = None,
    ) -> None:
        """`credentials` replace the variables of their names, see `CREDENTIALS`."""
        query = "&".join(
            f"{name}={value}" for name, value in (("endpoint", endpoint), ("region", region)) if value
        )
        self.name = f"s3://{bucket}/{prefix}".rstrip("/") + (f"?{query}" if query else "")
        self._settings = settings
        config = _config(bucket, endpoint, region, credentials or {})
        self._client = cache(partial(_open, config, prefix, endpoint, settings))
        self._bucket = self._client(settings.tries - 1, False, 1)
        self._needs_checksum = False
        self.home = False
        """Whether versions are published here. If so, no write precedes the test for conditional writes."""
        self._proving = threading.Lock()
        self._conditional: bool | None = None
        self._threads = ThreadPool(THREADS, thread_name_prefix="s3")

    def put(self, objects: Iterable[tuple[str, Data]]) -> None:

        if self.home:
            self._prove()

        def put(item: tuple[str, Data]) -> None:
            key, data = item
            self._ask(key, lambda: self._upload(key, data, self._settings.tries - 1))

        try:
            self._each(put, objects)
        except NoObject as error:
            raise self._failed(str(error), "there is no such bucket") from None

    def create(self, key: str, data: Data) -> bool:
        self._prove()
        return self._create(key, data)

    def has_conditional_writes(self) -> bool:
        """Whether the server honours If-None-Match. Backblaze B2 refuses it, and others ignore it."""
        with self._proving:
            if self._conditional is None:
                try:
                    self._conditional = not (self._create(PROOF, b"") and self._create(PROOF, b""))
                except StoreFailed as error:
                    if not _NOT_IMPLEMENTED.search(error.message):
                        raise
                    self._conditional = False
            return self._conditional

    def _prove(self) -> None:
        if not self.has_conditional_writes():
            raise EnvironmentMissing(
                f"store {self.name}: its server lacks conditional writes (If-None-Match): two hosts "
                "could publish the same version of an image, and one of both would be lost",
                hint="use a release of the server that knows them, or another store",
            )

    def _upload(self, key: str, data: Data, retries: int, **options: Any) -> None:
        """Sends a checksum only on demand: Object Lock requires the header, and some servers refuse it."""
        from obstore.exceptions import GenericError

        if not self._needs_checksum:
            try:
                self._client(retries, False, _parts(len(data))).put(key, data, use_multipart=False, **options)
                return
            except GenericError as error:
                if not _NEEDS_CHECKSUM.search(str(error)):
                    raise
                self._needs_checksum = True
        self._client(retries, True, _parts(len(data))).put(key, data, use_multipart=False, **options)

    def _create(self, key: str, data: Data) -> bool:
        from obstore.exceptions import AlreadyExistsError, BaseError, GenericError

        failure: Exception | None = None
        settings, mark = self._settings, uuid.uuid4().hex
        for _ in Attempts(Backoff(2 * settings.pause_s), settings.give_up_s, tries=settings.tries):
            try:
                # No retries by the client: a failed try may have created the object.
                self._upload(key, data, 0, mode="create", attributes={MARK: mark})
                return True
            except AlreadyExistsError as error:
                # Also said of a write that met another one (409), whichever of them was done.
                if (creator := self._creator(key)) is not None:
                    if creator or failure is None or self.get(key) != data:
                        return creator == mark
                    # By an earlier release, or of a server that keeps no marks: nobody can tell.
                    raise self._failed(key, f"is there after {failure}") from None
                failure = error
            except FileNotFoundError:
                raise self._failed(key, "there is no such bucket") from None
            except GenericError as error:
                failure = error
            except BaseError as error:
                raise self._failed(key, error) from error
            if _NOT_IMPLEMENTED.search(str(failure)):
                break
        raise self._failed(key, failure) from failure

    def _creator(self, key: str) -> str | None:
        """An object's creator mark: "" if it has none, None if the object does not exist."""

        try:
            found = self._ask(key, lambda: self._bucket.get(key).attributes)
        except NoObject:
            return None
        return str(found.get(MARK, ""))

    def get(self, key: str, offset: int = 0, size_bytes: int | None = None) -> bytes:

        def part() -> bytes:
            if size_bytes is not None:
                bucket = self._client(self._settings.tries - 1, False, _parts(size_bytes))
                return bytes(bucket.get_range(key, start=offset, length=size_bytes))
            options: GetOptions = {"range": {"offset": offset}} if offset else {}
            return bytes(self._bucket.get(key, options=options).bytes())

        try:
            return self._ask(key, part) if size_bytes != 0 else b""
        except StoreAway:
            raise
        except StoreFailed:
            # S3 refuses ranges that begin where the object ends, or after that.
            if (offset or size_bytes) and offset >= self._size(key):
                return b""
            raise

    def read_into(self, key: str, buffer: memoryview) -> int:

        data = self._ask(key, lambda: self._bucket.get(key).bytes())
        size_bytes = min(len(data), len(buffer))
        buffer[:size_bytes] = memoryview(data)[:size_bytes]
        return size_bytes

    def vouches(self, _key: str, _data: Data) -> bool:
        return False

    def has(self, keys: Iterable[str]) -> set[str]:
        def known(key: str) -> str | None:
            try:
                self._size(key)
            except NoObject:
                return None
            return key

        return {key for key in self._each(known, keys) if key is not None}

    def list(self, prefix: str = "") -> Iterator[Entry]:

        pages = iter(self._bucket.list(prefix or None, chunk_size=LISTED))
        while page := self._ask(prefix, lambda: next(pages, None)):
            for found in page:
                if found["path"] != PROOF:
                    yield Entry(found["path"], found["size"])

    def delete(self, keys: Iterable[str]) -> None:

        if gone := [*keys]:
            self._ask(gone[0], lambda: self._bucket.delete(gone))

    def rename(self, key: str, to: str) -> None:

        self._ask(key, lambda: self._bucket.rename(key, to))

    def free_bytes(self) -> int | None:
        return None

    def close(self) -> None:
        self._threads.shutdown()

    def _size(self, key: str) -> int:

        return self._ask(key, lambda: self._bucket.head(key))["size"]

    def _each(self, function: Callable[[_S], _T], items: Iterable[_S]) -> Sequence[_T]:
        """Map `function` over `items` in parallel. Waits for all calls, even after a failure."""
        calls = [self._threads.submit(function, item) for item in items]
        wait(calls)
        return [call.result() for call in calls]

    def _ask(self, key: str, question: Callable[[], _T]) -> _T:
        from obstore.exceptions import BaseError

        try:
            return question()
        except FileNotFoundError:
            raise NoObject(key) from None
        except BaseError as error:
            raise self._failed(key, error) from error

    def _failed(self, key: str, error: object) -> StoreFailed:
        why = _reason(str(error))
        return (StoreAway if _OUTAGE.search(why) else StoreFailed)(f"store {self.name}: {key}: {why}")


def _parts(size_bytes: int) -> int:
    """Rounded up to a power of two, as each timeout needs its own client."""
    return 1 << min(size_bytes // TIMED_BYTES, 31).bit_length()


def _reason(error: str) -> str:
    """The HTTP status and the server's explanation, from an error of obstore."""
    text = error.partition("\n\nDebug source:")[0]
    status = re.search(r"status code: (\d{3}[^:]*): (.*)", text, re.DOTALL)
    if status is None:
        return text.partition("\n")[0]
    fields = re.findall(r"<(?:Code|Message|Region|Endpoint)>([^<]+)<", status[2]) or [status[2]]
    return " ".join(html.unescape(": ".join([status[1], *fields])).split()).rstrip(":")[:REASON_CHARS_MAX]


def _config(bucket: str, endpoint: str, region: str, credentials: Mapping[str, str]) -> S3Config:
    if unknown := credentials.keys() - CREDENTIALS.keys():
        raise InputError(f"S3 has no credential {min(unknown)}", hint=f"it has {', '.join(CREDENTIALS)}")
    config: S3Config = {"bucket": bucket}
    if endpoint:
        # This variable counts more than `endpoint`, but not more than the setting of its own name.
        config["aws_endpoint_url_s3" if "AWS_ENDPOINT_URL_S3" in os.environ else "endpoint"] = endpoint
    if region:
        config["region"] = region
    for name, value in credentials.items():
        config[CREDENTIALS[name]] = value
    return config


def _open(
    config: S3Config,
    prefix: str,
    endpoint: str,
    settings: S3Settings,
    retries: int,
    checksum: bool,
    parts: int,
) -> Bucket:
    try:
        from obstore.store import S3Store as Bucket
    except ImportError:
        raise EnvironmentMissing(
            "Python's obstore is not installed", hint="pip install 'lucos[s3]'"
        ) from None
    return Bucket(
        prefix=prefix or None,
        config={**config, "checksum_algorithm": "SHA256"} if checksum else config,
        client_options={
            # With any option given here, the client ignores the variable.
            "allow_http": endpoint.startswith("http:") or os.environ.get("AWS_ALLOW_HTTP", "") == "true",
            "connect_timeout": timedelta(seconds=settings.connect_s),
            "timeout": timedelta(seconds=parts * settings.timeout_s),
        },
        retry_config={
            "max_retries": retries,
            "retry_timeout": timedelta(seconds=settings.give_up_s),
            "backoff": {
                "init_backoff": timedelta(seconds=settings.pause_s),
                "max_backoff": timedelta(seconds=settings.pause_s * 2**settings.tries),
                "base": 2,
            },
        },
    )
