"""libvirt's files of saved memory: the snapshot XML that writes one, and edits of the XML inside one."""

from __future__ import annotations

from pathlib import Path
from struct import Struct
from uuid import uuid4
from xml.etree import ElementTree
from xml.sax.saxutils import quoteattr

from lucos.common.errors import Refused
from lucos.hypervisors.libvirt.xml.board import board_of, with_board
from lucos.hypervisors.libvirt.xml.domain import METADATA_URI, metadata_xml, spec_of_domain, uuid_of_domain
from lucos.model import VmSpec

# Magic, version, length of the texts that follow the header, and other numbers (`virQEMUSaveHeader`).
_HEADER = Struct("<16s2I17I")
_COOKIE_AT = 5


def snapshot_xml(domain: str, path: Path) -> str:
    """The XML of a memory-only snapshot, given the domain's XML."""
    targets = ElementTree.fromstring(domain).iterfind("devices/disk/target")
    disks = "".join(f"<disk name={quoteattr(target.get('dev', ''))} snapshot='no'/>" for target in targets)
    memory = f"<memory snapshot='external' file={quoteattr(str(path))}/>"
    return f"<domainsnapshot>{memory}<disks>{disks}</disks></domainsnapshot>"


def description(path: Path) -> str:
    with path.open("rb") as file:
        return file.read(_HEADER.unpack(file.read(_HEADER.size))[2]).partition(b"\0")[0].decode()


def redescribe(path: Path, xml: str) -> None:
    """Replace the file's domain XML. libvirt leaves room for that, but refuses a new name or UUID."""
    with path.open("r+b") as file:
        header = list(_HEADER.unpack(file.read(_HEADER.size)))
        texts, first = file.read(header[2]), xml.encode() + b"\0"
        cookie = texts[header[_COOKIE_AT] :].rstrip(b"\0") if header[_COOKIE_AT] else b""
        if len(first + cookie) >= len(texts):
            raise Refused(f"{path} has no space for a description of {len(first)} bytes")
        header[_COOKIE_AT] = len(first) if cookie else 0
        file.seek(0)
        file.write(_HEADER.pack(*header) + (first + cookie).ljust(len(texts), b"\0"))


def renew(path: Path, uuid: str, spec: VmSpec) -> None:
    """Give the VM in a saved memory file a new UUID, and the data disks and generation ID of `spec`.

    An earlier instance of the VM may still exist on another host, and their disks need different names. The
    guest keeps its SMBIOS UUID.
    """
    xml = description(path)
    was, generations = spec_of_domain(xml) or spec, {disk.name: disk.life for disk in spec.disks}
    if generations.keys() != {disk.name for disk in was.disks}:
        raise Refused(f"{spec.id} had other data disks when its memory was saved", hint=f"luc stop {spec.ve}")
    names = {uuid_of_domain(xml): uuid} | {disk.life: generations[disk.name] for disk in was.disks}
    board, generation_id = board_of(xml), next_generation_id(was, spec)
    if was.generation_id:
        names[was.generation_id] = generation_id
    if (was.id, was.constraints) != (spec.id, spec.constraints):
        xml = _renamed(xml, was.named_as(spec))
    for old, new in names.items():
        xml = xml.replace(old, new)
    redescribe(path, with_board(xml, board, generation_id))


def next_generation_id(saved: VmSpec, spec: VmSpec) -> str:
    """Saved memory needs the devices that it had: with a generation ID, or without."""
    return (spec.generation_id or str(uuid4())) if saved.generation_id else ""


def _renamed(xml: str, spec: VmSpec) -> str:
    domain = ElementTree.fromstring(xml)
    texts = {
        "name": spec.id,
        f"metadata/{{{METADATA_URI}}}vm": ElementTree.fromstring(metadata_xml(spec)).text,
    }
    for path, text in texts.items():
        for element in domain.iterfind(path):
            element.text = text
    for log in domain.iterfind("devices/*/log"):
        log.set("file", str(Path(log.attrib["file"]).with_name(f"{spec.id}.log")))
    return ElementTree.tostring(domain, encoding="unicode")
