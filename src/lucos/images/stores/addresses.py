"""Stores by their address, as configurations and command lines give it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from urllib.parse import SplitResult, parse_qsl, urlsplit

from lucos.common.errors import InputError
from lucos.common.texts import parse_toml, read_text
from lucos.images.stores.base import ChunkStore
from lucos.images.stores.files import FileStore
from lucos.images.stores.remote import RemoteStore
from lucos.images.stores.s3 import S3Settings, S3Store
from lucos.images.stores.wire import Certificates

SHARED = "luc:"
"""Stands for the stores of all storage hosts of the cluster."""
S3 = "s3:"
FORMS = (
    "a folder, file:FOLDER, luc://HOST:PORT[?tls=FOLDER with ca.pem, host.pem and host.key]"
    " or s3://BUCKET[/PREFIX][?endpoint=URL&region=NAME]"
)


def open_store(url: str) -> ChunkStore:
    """The store at `url`; raises `InputError`. Credentials for S3 come from the usual `AWS_*` variables."""
    parts, port = _split(url)
    if parts.scheme == "s3":
        return open_bucket(url, {}, S3Settings())
    if parts.scheme == "luc":
        options = _options(url, parts, {"tls"})
        if not parts.hostname or not port or parts.path.strip("/"):
            raise _wrong(url, "a host and a port are needed, and nothing else")
        return RemoteStore(parts.hostname, port, _certificates(options.get("tls")))
    if parts.scheme not in ("", "file") or ("://" in url and parts.netloc):
        raise _wrong(url, "no such kind of store")
    if not (folder := folder_of(url)):
        raise _wrong(url, "the folder is missing")
    return FileStore(folder, reserve=True)


def open_bucket(url: str, credentials: Mapping[str, str], settings: S3Settings) -> S3Store:
    """The store at an `s3:` address; raises `InputError`."""
    parts, _ = _split(url)
    options = _options(url, parts, {"endpoint", "region"})
    if not parts.netloc:
        raise _wrong(url, "the bucket is missing")
    return S3Store(parts.netloc, parts.path.strip("/"), **options, settings=settings, credentials=credentials)


def folder_of(url: str) -> Path | None:
    """The folder in a store's URL; None for other kinds of store."""
    folder = url.removeprefix("file:").removeprefix("//")
    return Path(folder).absolute() if folder and not url.startswith((SHARED, S3)) else None


def open_stores(
    urls: Sequence[str], mine: Sequence[str], offered: Path | None, cache: Path | None = None
) -> list[ChunkStore]:
    """Open the stores at `urls`. The first is the home of all versions.

    A store named in `mine` is this host's own, and is opened directly as the folder `offered`.
    """
    stores = [*map(open_store, urls)]
    if stores and isinstance(stores[0], S3Store):
        stores[0].home = True
    return [
        FileStore(offered, store.name, reserve=True, cache=cache) if offered and store.name in mine else store
        for store in stores
    ]


def _split(url: str) -> tuple[SplitResult, int | None]:
    try:
        parts = urlsplit(url)
        return parts, parts.port
    except ValueError as error:
        raise _wrong(url, str(error)) from None


def _options(url: str, parts: SplitResult, known: set[str]) -> dict[str, str]:
    options = dict(parse_qsl(parts.query, keep_blank_values=True))
    if unknown := options.keys() - known:
        raise _wrong(url, f"no option {min(unknown)!r}")
    return options


def _certificates(folder: str | None) -> Certificates | None:
    if folder is None:
        return None
    place = Path(folder)
    return Certificates(place / "ca.pem", *_own_pair(place))


def _own_pair(place: Path) -> tuple[Path, Path]:
    """This host's certificate and key: `host`, or what its agent uses, or the only pair that is there."""
    usual = place / "host.pem", place / "host.key"
    if usual[0].exists():
        return usual
    with suppress(InputError, ValueError, KeyError, TypeError):
        named = parse_toml(read_text(place / "agent.toml"))["security"]
        return place / named["certificate"], place / named["key"]
    pairs = [(path, path.with_suffix(".key")) for path in place.glob("*.pem") if path.name != "ca.pem"]
    pairs = [pair for pair in pairs if pair[1].exists()]
    return pairs[0] if len(pairs) == 1 else usual


def _wrong(url: str, reason: str) -> InputError:
    return InputError(f"store {url!r}: {reason}", hint=f"a store is {FORMS}")
