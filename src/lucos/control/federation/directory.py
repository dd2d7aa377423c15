"""The directory of cells, and the signed entry in which each cell describes itself. Sans-IO.

A cell signs its entry with its active CA key, and endorses each new CA key with the previous key. A cell that
missed CA rotations can therefore verify the entry, also from a relay.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Iterable
from itertools import pairwise
from typing import Annotated

import msgspec
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from msgspec import Meta
from msgspec.structs import replace

from lucos.common.errors import AlreadyExists, InputError, Refused
from lucos.model.host_port import is_address
from lucos.networks.allotments import CELLS_MAX
from lucos.registry.table import OnSplit, Table

ADDRESSES_MAX = 6
SITES_MAX = 256
KEYS_MAX = 64
"""A cell that misses this many CA rotations of another cell cannot verify that cell."""
NAME = r"^[a-z0-9][a-z0-9_.-]{0,62}\Z"
DNS_NAME = r"^(?=.{1,254}\Z)([A-Za-z0-9_-]{1,63}\.)+[A-Za-z][A-Za-z0-9-]*\.?\Z"

_ECDSA = ec.ECDSA(hashes.SHA256())
_ENTRY, _SUCCESSOR = b"luc cell entry 1 ", b"luc cell key 1 "
_STATEMENT = b"luc cell statement 1 "
_Short = Annotated[bytes, Meta(max_length=80)]


class Cell(msgspec.Struct, frozen=True):
    """`name` is the cell's first site, in lower case. `ca` has CA certificates, as PEM.

    `number` selects the cell's allotments, and is never reused. `pool` is `NetworkSettings.pool`.
    `forwarded` has the addresses or DNS names of port forwards to the cell. `unreached_by` names a cell that
    cannot dial this one. A `hidden` cell is behind NAT, and lists no addresses.
    """

    name: Annotated[str, Meta(pattern=NAME)]
    number: Annotated[int, Meta(ge=0, lt=CELLS_MAX)]
    sites: Annotated[tuple[str, ...], Meta(max_length=SITES_MAX)]
    ca: str
    addresses: Annotated[tuple[str, ...], Meta(max_length=ADDRESSES_MAX)]
    version: int = 0
    pool: Annotated[str, Meta(max_length=18)] = ""
    forwarded: Annotated[tuple[str, ...], Meta(max_length=ADDRESSES_MAX)] = ()
    unreached_by: Annotated[str, Meta(max_length=63)] = ""
    hidden: bool = False

    @property
    def relayed(self) -> bool:
        return self.hidden or bool(self.unreached_by)


class CellKey(msgspec.Struct, frozen=True):
    """The public key of a CA, with the previous CA's signature."""

    public: _Short
    endorsement: _Short = b""


class Entry(msgspec.Struct, frozen=True):
    """A `Cell` as JSON, signed by the last of `keys`."""

    content: Annotated[bytes, Meta(max_length=16 * 1024)]
    keys: Annotated[tuple[CellKey, ...], Meta(min_length=1, max_length=KEYS_MAX)]
    signature: _Short

    @property
    def cell(self) -> Cell:
        try:
            return msgspec.json.decode(self.content, type=Cell)
        except (ValueError, RecursionError, msgspec.MsgspecError) as error:
            raise Refused(f"a site's directory entry is malformed: {error}") from None


class Directory(msgspec.Struct, frozen=True):
    """The copy of the cell `me`. `revision` grows with each change of this record or of an entry.

    Records grant permissions to a cell's name, so the names in `removed` are not admitted again.
    A cell that an admin has replaced is there under its `replaced_name`.
    """

    me: str
    primary: str
    numbers: dict[str, int]
    removed: dict[int, str] = {}
    revision: int = 0

    def free_number(self, name: str) -> int:
        """The search starts at a hash, so that two primaries on both sides of a cut rarely collide."""
        self.check_not_removed(name)
        used, start = {0, *self.numbers.values(), *self.removed}, zlib.crc32(name.encode())
        for turn in range(CELLS_MAX):
            if (number := (start + turn) % CELLS_MAX) not in used:
                return number
        why = f"the cluster has had {CELLS_MAX} autonomous sites, which is the limit"
        raise Refused(why, hint="join without --autonomous")

    def with_cell(self, cell: Cell) -> Directory:
        if self.numbers.get(cell.name) == cell.number:
            return self
        if cell.name in self.numbers:
            raise site_exists(cell.name)
        self.check_not_removed(cell.name)
        if cell.number in (*self.removed, *self.numbers.values()):
            why = f"the site {cell.name} has the address ranges of another site"
            raise Refused(why, hint="luc cluster leave there, then join again under another name")
        return replace(self, numbers=self.numbers | {cell.name: cell.number})

    def check_not_removed(self, name: str) -> None:
        if name in self.removed.values():
            why = f"the site {name} was removed, and a new site of that name would inherit its permissions"
            raise Refused(why, hint=f"luc site replace {name}, in the primary site, allows that")

    def numbers_of(self, name: str) -> list[int]:
        """Of all cells that have had the name, the latest last."""
        former = [number for number, it in self.removed.items() if it in (name, replaced_name(name, number))]
        return [*former, self.numbers[name]] if name in self.numbers else former

    def without(self, number: int, name: str) -> Directory:
        numbers = {cell: own for cell, own in self.numbers.items() if own != number or cell == self.me}
        return replace(self, numbers=numbers, removed=self.removed | {number: name})

    @property
    def generation(self) -> int:
        """The number of joins and removals."""
        return len(self.numbers) + 2 * len(self.removed)


DIRECTORY = Table("sites/directory", Directory)
ENTRIES = Table("sites/cell/", Entry, on_split=OnSplit.COPY)


def record_name(number: int) -> str:
    """Of fixed width, as the registry reads by prefix."""
    return f"{number:03}"


def replaced_name(name: str, number: int) -> str:
    return f"{name}#{number}"


def site_exists(name: str) -> AlreadyExists:
    return AlreadyExists(
        f"the cluster has a site {name} already",
        hint=f"to add a host to {name}: luc cluster invite on a host there, and join without --autonomous; "
        f"if {name} is autonomous and permanently lost: luc site replace {name}",
    )


def check_name(site: str) -> None:
    if not re.match(NAME, site.lower()):
        raise InputError(
            f"{site!r} is not a name for a site" if site else "an autonomous site needs a name",
            hint="give --site NAME, with letters, digits, dots and hyphens",
        )


def endpoint(address: str, *, named: bool = False) -> tuple[str, int]:
    """Parse `IP:PORT`, and with `named` also `DNS_NAME:PORT`. Raises `ValueError`."""
    host, _, port = address.rpartition(":")
    is_host = is_address(host := host.strip("[]")) or (named and re.match(DNS_NAME, host))
    if not is_host or not 0 < int(port) < 2**16:
        raise ValueError(f"{address!r} is not an IP address with a port")
    return host, int(port)


def ip_endpoints(addresses: Iterable[str]) -> list[tuple[str, int]]:
    """Leaves out DNS names."""
    return [found for address in addresses if is_address((found := endpoint(address, named=True))[0])]


def public_of(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.public_key().public_bytes(Encoding.X962, PublicFormat.CompressedPoint)


def endorse(old: ec.EllipticCurvePrivateKey, new: ec.EllipticCurvePrivateKey) -> CellKey:
    return CellKey(public_of(new), old.sign(_SUCCESSOR + public_of(new), _ECDSA))


def sign(cell: Cell, key: ec.EllipticCurvePrivateKey, keys: tuple[CellKey, ...] = ()) -> Entry:
    content = msgspec.json.encode(cell)
    return Entry(content, keys[-KEYS_MAX:] or (CellKey(public_of(key)),), key.sign(_ENTRY + content, _ECDSA))


def sign_statement(key: ec.EllipticCurvePrivateKey, statement: bytes) -> bytes:
    return key.sign(_STATEMENT + statement, _ECDSA)


def has_stated(entry: Entry, statement: bytes, signature: bytes) -> bool:
    """Whether the cell's active CA key has signed."""
    try:
        _verify(entry.keys[-1], signature, _STATEMENT + statement)
    except (InvalidSignature, ValueError):
        return False
    return True


def newest(known: Entry | None, offered: Entry) -> Entry:
    """The entry to keep. Raises `Refused` unless `offered` is outdated, or follows from the known key."""
    cell, keys = offered.cell, offered.keys[-1:]
    if known:
        old, head, publics = known.cell, known.keys[-1].public, [key.public for key in offered.keys]
        retired = any(key.public == publics[-1] for key in known.keys[:-1])
        if retired or (publics[-1] == head and cell.version <= old.version):
            return known
        if head not in publics or (cell.name, cell.number) != (old.name, old.number):
            raise Refused(f"the CA of {cell.name} does not follow from its known CA")
        keys = offered.keys[publics.index(head) :]
    try:
        for before, after in pairwise(keys):
            _verify(before, after.endorsement, _SUCCESSOR + after.public)
        _verify(keys[-1], offered.signature, _ENTRY + offered.content)
        x509.load_pem_x509_certificates(cell.ca.encode("ascii"))
        for address in (*cell.addresses, *cell.forwarded):
            endpoint(address, named=address not in cell.addresses)
    except (InvalidSignature, ValueError, x509.InvalidVersion):
        raise Refused(f"the directory entry of {cell.name} is invalid") from None
    # A relay could alter the keys that were not verified here.
    return replace(offered, keys=(*known.keys, *keys[1:])[-KEYS_MAX:] if known else offered.keys)


def _verify(key: CellKey, signature: bytes, data: bytes) -> None:
    ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), key.public).verify(signature, data, _ECDSA)
