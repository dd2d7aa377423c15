"""String types used in file names, commands and domain XML. They are validated whenever they are decoded.

Only values that LUC OS never writes are rejected, so all existing records stay readable.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

VmId = Annotated[
    str,
    Meta(pattern=r"^[^/\x00-\x1f]*(?!\n)$", max_length=200, description="the id of a VM, such as shop.web"),
]
"""A VM's id, which is used in file names."""
_MAC, _LAN = "[0-9a-f]{2}(:[0-9a-f]{2}){5}", "[a-z][a-z0-9-]{0,9}"
MacAddress = Annotated[str, Meta(pattern=rf"^{_MAC}(?!\n)$", description="a MAC address in lower case")]
MacOrNothing = Annotated[
    str, Meta(pattern=rf"^({_MAC})?(?!\n)$", description="a MAC address in lower case, or empty")
]
Uuid = Annotated[
    str,
    Meta(
        pattern=r"^([0-9A-Fa-f]{8}-([0-9A-Fa-f]{4}-){3}[0-9A-Fa-f]{12})?(?!\n)$",
        description="a UUID",
        examples=["8c6bdc1e-0c1f-4d1c-9c43-0d6b1d7c2f11"],
    ),
]
WithPrefix = Annotated[
    str,
    Meta(
        pattern=r"^([0-9A-Fa-f.:]+/[0-9]{1,3})?(?!\n)$",
        description="an address with its prefix length, such as 192.0.2.50/24",
    ),
]
"""An IP address with its prefix length, or nothing."""
Address = Annotated[str, Meta(pattern=r"^[0-9A-Fa-f.:]*(?!\n)$", description="an IP address")]
"""An IP address, or nothing."""
LanName = Annotated[
    str,
    Meta(
        pattern=rf"^{_LAN}(?!\n)$",
        description="1 to 10 of a-z, digits and -, beginning with a letter",
        examples=["office"],
    ),
]
"""The name of a host LAN, which is used in device names."""
LanOrNothing = Annotated[
    str,
    Meta(pattern=rf"^({_LAN})?(?!\n)$", description="1 to 10 of a-z, digits and -, beginning with a letter"),
]
AddressOrPrefix = Annotated[
    str,
    Meta(
        pattern=r"^[0-9a-f.:]+(/[0-9]{1,3})?(?!\n)$",
        description="an address with its prefix length, such as 192.0.2.50/24",
    ),
]
VlanRange = Annotated[
    str, Meta(pattern=r"^[0-9]{1,4}(-[0-9]{1,4})?(?!\n)$", description="a VLAN id or a range, such as 20-29")
]
"""A VLAN id, or a range such as `20-29`."""
INTERFACE = r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,14}"
InterfaceName = Annotated[str, Meta(pattern=rf"^({INTERFACE})?(?!\n)$")]
"""The name of a host's network interface, or nothing."""
