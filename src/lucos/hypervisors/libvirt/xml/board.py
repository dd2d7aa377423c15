"""The SMBIOS UUID in a domain's XML.

By default a guest sees the domain's UUID, which names the disk and changes at each start. Debian's libvirt
has no element for a separate UUID, so QEMU gets it as an argument.
"""

from __future__ import annotations

from xml.etree import ElementTree

_QEMU = "http://libvirt.org/schemas/domain/qemu/1.0"
_VALUE = "type=1,uuid="
_ARGUMENTS = f"{{{_QEMU}}}commandline"


def board_xml(uuid: str) -> str:
    return f"<commandline xmlns='{_QEMU}'><arg value='-smbios'/><arg value='{_VALUE}{uuid}'/></commandline>"


def board_of(xml: str) -> str:
    """The UUID that the guest of this domain sees."""
    domain = ElementTree.fromstring(xml)
    values = (argument.get("value", "") for argument in domain.iterfind(f"{_ARGUMENTS}/*"))
    named = (value.removeprefix(_VALUE) for value in values if value.startswith(_VALUE))
    return next(named, domain.findtext("uuid", ""))


def with_board(xml: str, uuid: str) -> str:
    """The domain XML with this SMBIOS UUID. With "", the guest sees the domain's UUID."""
    domain = ElementTree.fromstring(xml)
    domain[:] = [part for part in domain if part.tag != _ARGUMENTS]
    if uuid:
        domain.append(ElementTree.fromstring(board_xml(uuid)))
    return ElementTree.tostring(domain, "unicode")
