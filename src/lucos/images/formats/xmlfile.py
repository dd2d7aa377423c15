"""XML that other programs wrote, and other text that names its own encoding."""

from __future__ import annotations

import re
from contextlib import suppress
from xml.etree import ElementTree

from lucos.common.errors import InputError
from lucos.common.texts import decoded

_ENCODING = re.compile(rb"""(?:<\?xml[^>]*|^\.)encoding\s*=\s*["']([\w-]+)""", re.MULTILINE | re.IGNORECASE)


def decoded_as_declared(data: bytes, file: str) -> str:
    """Unicode comes first: editors save a file in it, and leave the declaration as it was."""
    try:
        return decoded(data, file)
    except InputError:
        if declared := _ENCODING.search(data[:1024]):
            with suppress(LookupError, ValueError):
                return decoded(data.decode(declared[1].decode()).encode(), file)
        raise


def parse_xml(data: bytes, file: str) -> ElementTree.Element:
    text = decoded_as_declared(data, file)
    if "<!DOCTYPE" in text:
        raise InputError("it declares entities, which no description of a VM needs", file=file)
    try:
        return ElementTree.fromstring(text.lstrip())
    except ElementTree.ParseError as error:
        raise InputError(f"no XML: {error}", file=file) from None
