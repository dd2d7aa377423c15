"""Screenshots of a graphical console, as PNG files or as recognised text."""

from __future__ import annotations

import struct
import zlib
from functools import cache
from pathlib import Path
from typing import NamedTuple

# The font of the guests' VGA BIOS.
_VGA_BIOS = Path("/usr/share/seabios/vgabios-stdvga.bin")
# The CRC-32 of the letters that Linux draws differently on its framebuffer console.
_LINUX = {
    0xDE89F66B: "0", 0xDFF71B76: "M", 0x1C7E4674: "T", 0x5B5E9615: "V", 0x2C99F14E: "W", 0x4A1170B6: "X",
    0x5C50B043: "Y", 0xD74A4D96: "Z", 0xEF4D7125: "`", 0xFCC16853: "f", 0x025F5501: "m", 0xE6B87125: "v",
    0xCC2040F2: "w", 0x2F525AF5: "x", 0x2E6E27C3: "|", 0x4690F059: "~",
}  # fmt: skip
_ROWS = 16
_FONT_START = bytes(_ROWS) + bytes.fromhex("00007e81a58181bd9981817e00000000")
_TEXT_MODE_WIDTH = 720
_LIT = b"0" * 128 + b"1" * 128


class Picture(NamedTuple):
    """A screenshot. Each pixel has four bytes: red, green, blue and padding."""

    width: int
    height: int
    pixels: bytes

    def png(self) -> bytes:
        rgb, row_bytes = bytearray(self.pixels), 3 * self.width
        del rgb[3::4]
        rows = b"".join(b"\0" + rgb[at : at + row_bytes] for at in range(0, len(rgb), row_bytes))
        head = struct.pack(">II5B", self.width, self.height, 8, 2, 0, 0, 0)
        chunks = (b"IHDR" + head, b"IDAT" + zlib.compress(rows), b"IEND")
        framed = ((len(chunk) - 4).to_bytes(4) + chunk + zlib.crc32(chunk).to_bytes(4) for chunk in chunks)
        return b"\x89PNG\r\n\x1a\n" + b"".join(framed)

    def text(self) -> str:
        """Recognise light text in the VGA font. Other cells become spaces. A full row joins the next row."""
        bits, columns = bytearray(self.pixels[1::4].translate(_LIT)), self.width // 8
        if self.width == _TEXT_MODE_WIDTH:
            del bits[8::9]  # its letters are nine pixels wide
            columns = self.width // 9
        if self.width % 8 or not bits:
            return ""
        cells, font, lines = int(bits, 2).to_bytes(len(bits) // 8), _font(), []
        for top in range(0, len(cells), _ROWS * columns):
            row = cells[top : top + _ROWS * columns]
            line = "".join(font.get(zlib.crc32(row[column::columns]), " ") for column in range(columns))
            lines.append(f"{line.rstrip()}\n" if line.endswith("  ") else line)
        return "".join(lines).strip()


@cache
def _font() -> dict[int, str]:
    try:
        bios = _VGA_BIOS.read_bytes()
        font = bios[bios.index(_FONT_START) :]
    except (OSError, ValueError):
        return {}
    return _LINUX | {zlib.crc32(font[code * _ROWS :][:_ROWS]): chr(code) for code in range(33, 127)}
