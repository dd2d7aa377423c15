"""The SMBIOS UUID and the VM generation ID in a domain's XML.

By default a guest sees the domain's UUID, which names the disk and changes at each start. Debian's libvirt
has no element for a separate UUID, so QEMU gets it as an argument.
So does the generation ID, because libvirt draws a new `<genid>` whenever it loads saved memory.
"""

from __future__ import annotations

from itertools import pairwise
from xml.etree import ElementTree

_QEMU = "http://libvirt.org/schemas/domain/qemu/1.0"
_VALUE = "type=1,uuid="
_ARGUMENTS = f"{{{_QEMU}}}commandline"


def board_xml(uuid: str, generation_id: str) -> str:
    arguments = uuid and f"<arg value='-smbios'/><arg value='{_VALUE}{uuid}'/>"
    arguments += generation_id and f"<arg value='-device'/><arg value='vmgenid,guid={generation_id}'/>"
    return arguments and f"<commandline xmlns='{_QEMU}'>{arguments}</commandline>"


def add_arguments(domain: ElementTree.Element, *values: str) -> None:
    (arguments,) = domain.findall(_ARGUMENTS) or [ElementTree.SubElement(domain, _ARGUMENTS)]
    for value in values:
        ElementTree.SubElement(arguments, f"{{{_QEMU}}}arg", value=value)


def board_of(xml: str) -> str:
    """The UUID that the guest of this domain sees."""
    domain = ElementTree.fromstring(xml)
    values = (argument.get("value", "") for argument in domain.iterfind(f"{_ARGUMENTS}/*"))
    named = (value.removeprefix(_VALUE) for value in values if value.startswith(_VALUE))
    return next(named, domain.findtext("uuid", ""))


def with_board(xml: str, uuid: str, generation_id: str = "") -> str:
    """The domain XML with these IDs. Without `uuid`, the guest sees the domain's UUID."""
    domain = ElementTree.fromstring(xml)
    old = [argument.get("value", "") for argument in domain.iterfind(f"{_ARGUMENTS}/*")]
    domain[:] = [part for part in domain if part.tag != _ARGUMENTS]
    if board := board_xml(uuid, generation_id):
        domain.append(ElementTree.fromstring(board))
    for option, value in pairwise(old):
        if option == "-global":
            add_arguments(domain, option, value)
    return ElementTree.tostring(domain, "unicode")
