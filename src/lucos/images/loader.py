"""The mini guest's boot loader. It reads Linux from a virtio disk with one request, and sleeps meanwhile.

Through the BIOS that takes 500 requests, and the BIOS spins during each: on a busy host, a third of the CPU
time of an emulated boot. Sources: Linux's Documentation/x86/boot.rst, and virtio 1.2.
"""

from __future__ import annotations

from base64 import b64decode
from struct import pack, pack_into, unpack_from

# What guest/loader.S assembles to, and the places that it names.
CODE = b64decode("""
6kN8AAAxwI7YjsCO0LwAcPuIFpJ96P4AaAAQH74AsccESgC0SM0TilwxwOMDClwyinwwMf+4CrHNGmaB+fQaARB1Y78QALgKsc0a
g+H8ic2NVg64AADvjVYM7T0AAXVGjVYSsADujVYSsAPujVYEZrgAAAAAZu+NVghmuBwAAABm741WErAH7o1WELgAAO/0gD4QsP90
+I1WErAA7oA+ELAAdGDNGGahCLAeD6EOH2ajm33GBpV9QMcGmX0AIL8QwOhSAGRmiwWjfH1mwegQon59iCaBfb5ifbkAQLSHzRVy
wmaDBpt9QGRmgQUAgAAAZGaBbQgAgAAAdcaDxxCB/zDAdb36uAAQjtiOwI7QvACg6gAAIBC+k32KFpJ9tELNE3KBwwAAAAAAAAAA
AAAAAAAAAAD//wAAApMAAP//AAAAkwAAAAAAAAAAAAAAAAAAAAAAAAAQAHgAAAAAEA==
""")
CODE_AT = 0x3E
_HEAD, _STACK, _REQUEST, _STATUS, _RING = 0x10000, 0xA000, 0xB000, 0xB010, 0xC000
HEAD_BYTES, SECTOR_BYTES, CLUSTER_BYTES = 0x10000, 512, 0x8000
_NEXT, _WRITE = 1, 2


def install(disk: bytearray, kernel: bytes, initrd: bytes, options: str) -> None:
    """Make a FAT disk boot. It has three files in a row: HEAD_BYTES of room, the kernel and the initrd."""
    at = disk.index(kernel)
    assert disk.startswith(initrd, at + _whole(len(kernel)))
    setup_bytes = (kernel[0x1F1] + 1) * SECTOR_BYTES
    start, unpacked_bytes = unpack_from("<QI", kernel, 0x258)  # pref_address, init_size
    initrd_start = _whole(start + unpacked_bytes)

    head = bytearray(kernel[:setup_bytes].ljust(_STACK, b"\0") + options.encode()).ljust(HEAD_BYTES, b"\0")
    # From type_of_loader to cmd_line_ptr.
    pack_into("<BB2x3I", head, 0x210, 0xFF, 0x81, start, initrd_start, len(initrd))
    pack_into("<H2xI", head, 0x224, _STACK - 0x200, _HEAD + _STACK)

    pack_into("<8xQB", head, _REQUEST, at // SECTOR_BYTES, 0xFF)
    buffers = (
        (_HEAD + _REQUEST, 16, _NEXT),
        (start - setup_bytes, _whole(len(kernel)), _NEXT | _WRITE),
        (initrd_start, _whole(len(initrd)), _NEXT | _WRITE),
        (_HEAD + _STATUS, 1, _WRITE),
    )
    for number, buffer in enumerate(buffers):
        pack_into("<QIHH", head, _RING + 16 * number, *buffer, number + 1)
    pack_into("<HH", head, _RING + 16 * 256, 1, 1)  # no interrupt, one request

    disk[at - HEAD_BYTES : at] = head
    code = CODE + pack("<Q", (at - HEAD_BYTES) // SECTOR_BYTES)
    disk[:2] = 0xEB, CODE_AT - 2  # a jump
    disk[CODE_AT : SECTOR_BYTES - 2] = code.ljust(SECTOR_BYTES - 2 - CODE_AT, b"\0")


def _whole(size_bytes: int) -> int:
    return size_bytes + -size_bytes % CLUSTER_BYTES
