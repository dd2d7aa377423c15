"""Predicts how cloud-init handles user-data: its parts, which parts load, and which scripts run.

tests/environments/vefile/test_user_data.py compares this with cloud-init's own code.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from email import message_from_string
from email.message import Message
from typing import Any, NamedTuple

import yaml

from lucos.common.errors import InputError
from lucos.environments.vefile.cloud_config import Config, config_warnings
from lucos.model import CloudInit

_CONFIG, _ARCHIVE, _SCRIPT, _HOOK, _JINJA = (
    "cloud-config",
    "cloud-config-archive",
    "x-shellscript",
    "cloud-boothook",
    "jinja2",
)
_UPSTART = "upstart-job"
# MIME subtypes by prefix, ignoring case and leading white space. The first match wins.
_KINDS = {
    "#cloud-config-archive": _ARCHIVE,
    "#cloud-config-jsonp": "cloud-config-jsonp",
    "#cloud-config": _CONFIG,
    "#!": _SCRIPT,
    "#cloud-boothook": _HOOK,
    "#include-once": "x-include-once-url",
    "#include": "x-include-url",
    "#part-handler": "part-handler",
    "#upstart-job": _UPSTART,
    "## template: jinja": _JINJA,
}
_NEAR = re.compile(r"^[ \t]*#+[ \t]*cloud[-_ ]?config[ \t]*$", re.IGNORECASE | re.MULTILINE)
_FIRST_LINE = "cloud-init knows what it is by its first line: #cloud-config, or #! of a script"
_MERGED_MAX = 100_000
TEMPLATED = "jinja_value"
"""Stands for an expression that only the guest can evaluate."""


class _Part(NamedTuple):
    """One part of user-data. `where` prefixes its messages. With `strict`, invalid syntax is an error."""

    kind: str
    text: str
    where: str = ""
    strict: bool = False
    merges: bool = False


class _Unloadable(Exception):
    def __init__(self, why: str, *, syntax: bool = False) -> None:
        super().__init__(why)
        self.syntax = syntax


def check_user_data(cloud_init: CloudInit, name: str) -> list[str]:
    """Return warnings about settings without effect. Raises `InputError` if cloud-init cannot read the text.

    `name` is the file name plus a space, or "". Earlier releases accepted all input that now gets a warning.
    """
    parts = _parts(cloud_init.user_data, name)
    warnings: list[str] = []
    configs: list[Config] = []
    handled = any(part.kind == "part-handler" for part in parts)
    for part in _unpacked(parts, warnings):
        if part.kind == _CONFIG:
            if loaded := _load(part, dict, warnings, alone=len(parts) == 1):
                configs.append(Config(*loaded, part.where, part.merges))
        elif part.kind == _HOOK or part.kind.startswith(_SCRIPT):
            if why := _why_not_executable(part):
                warnings.append(f"{part.where}the script will not run: {why}")
        elif not handled and (part.kind == _UPSTART or part.kind not in _KINDS.values()):
            why = f"has no use for the type {part.kind}" if part.kind else "cannot tell what it is"
            warnings.append(f"{part.where}cloud-init {why}; it must begin with #cloud-config or #!")
    return warnings + list(config_warnings(configs, cloud_init))


def merged_config(user_data: str) -> tuple[dict[Any, Any], bool]:
    """The #cloud-config of all parts, and whether nothing else can configure the guest at each boot."""
    config: dict[Any, Any] = {}
    try:
        parts = [*_unpacked(_parts(user_data, ""), [])] if user_data else []
        for part in parts:
            if part.kind == _CONFIG and (loaded := _load(part, dict, [], alone=False)):
                config |= loaded[0]
    except InputError:
        return {}, False
    is_hidden = re.search(r"(?im)\{%|^content-type:.*zip", user_data)
    return config, not is_hidden and all(part.kind in (_CONFIG, _SCRIPT) for part in parts)


def _kind_of(text: str) -> str:
    head = text.lstrip().lower()
    return next((kind for start, kind in _KINDS.items() if head.startswith(start)), "")


def _parts(data: str, name: str) -> list[_Part]:
    if "mime-version:" in data[:4096].lower():
        try:
            message = message_from_string(data)
            leaves = [(number, part) for number, part in enumerate(message.walk()) if not part.is_multipart()]
        except RecursionError:
            raise InputError("its MIME parts are nested too deeply") from None
        if message.get_content_maintype() == "multipart" and not message.is_multipart():
            raise InputError("the multipart data has no parts", hint="each begins with -- and the boundary")
        return [_mime_part(part, number) for number, part in leaves if "zip" not in part.get_content_type()]
    if data.lstrip().lower().startswith("content-type: multipart/"):
        raise InputError(f"{name}has parts, and no line MIME-Version: 1.0", hint="add it above the first")
    if kind := _kind_of(data):
        return [_Part(kind, data, strict=kind == _CONFIG)]
    hint = _FIRST_LINE
    if near := _NEAR.search(data):
        line = data.count("\n", 0, near.start()) + 1
        where = f"make its line {line} the first, written" if line > 1 else "write it without a space:"
        hint = f"{where} #cloud-config"
    what = "begins with a comment" if data.lstrip().startswith("#") else "does not begin with #"
    raise InputError(f"{name or 'the text '}{what}", hint=hint)


def _mime_part(part: Message, number: int) -> _Part:
    content = part.get_payload(decode=True)
    text = content.decode(errors="surrogateescape") if isinstance(content, bytes) else ""
    kind = declared = part.get_content_type().removeprefix("text/")
    if declared in ("plain", "x-not-multipart", _SCRIPT):
        kind = _kind_of(text) or (declared if declared == _SCRIPT else "")
    merges = "Merge-Type" in part or "X-Merge-Type" in part
    return _Part(kind, text, f"part {number}, " if number else "", declared == _CONFIG, merges)


def _unpacked(parts: list[_Part], warnings: list[str]) -> Iterator[_Part]:
    """Expand archives, and expand templates as far as is possible before the guest runs."""
    for part in parts:
        for each in _entries(part, warnings) if part.kind == _ARCHIVE else (part,):
            if each.kind != _JINJA:
                yield each
                continue
            body = re.sub(r"\{\{[^{}\n]*\}\}", TEMPLATED, each.text.partition("\n")[2])
            kind = _kind_of(body)
            if not re.search(r"\{[%#{]", body) or kind not in ("", _CONFIG):
                yield _Part(kind, body, f"{each.where}below its first line, ")


def _entries(archive: _Part, warnings: list[str]) -> Iterator[_Part]:
    entries, _ = _load(archive, list, warnings, alone=False) or ((), ())
    for number, entry in enumerate(entries, 1):
        fields = entry if isinstance(entry, dict) else {"content": entry}
        if isinstance(text := fields.get("content"), str):
            declared = fields.get("type")
            kind = declared.removeprefix("text/") if isinstance(declared, str) else _kind_of(text) or _CONFIG
            yield _Part(kind, text, f"{archive.where}entry {number}, ", merges="Merge-Type" in fields)


def _why_not_executable(part: _Part) -> str:
    """Why the kernel could not execute the script once cloud-init has written it to a file; or ""."""
    text = part.text.removeprefix("#cloud-boothook").lstrip() if part.kind == _HOOK else part.text
    if not text.startswith("#!"):
        indented = text.lstrip().startswith("#!")
        return "take out the white space before its #!" if indented else "it lacks a line such as #!/bin/sh"
    if not text[2:].lstrip(" \t").startswith("/"):
        return "its #! needs the whole path of a program, such as #!/bin/sh"
    return ""


class _Loader(yaml.SafeLoader):
    """A YAML loader that limits merged keys, because each level of `<<` copies them."""

    merged = 0

    def flatten_mapping(self, node: yaml.MappingNode) -> None:
        super().flatten_mapping(node)
        self.merged += len(node.value)
        if self.merged > _MERGED_MAX:
            raise _Unloadable(f"it merges more than {_MERGED_MAX:,} keys")

    def construct_text(self, node: Any) -> object:
        return self.construct_scalar(node)


_Loader.add_constructor("tag:yaml.org,2002:python/unicode", _Loader.construct_text)


def _load(part: _Part, shape: type, warnings: list[str], *, alone: bool) -> tuple[Any, list[str]] | None:
    """Parse a part into its value and its keys, including duplicates; None if cloud-init drops the part."""
    if "!!python/unicode " in part.text:
        warnings.append(f"{part.where}remove the tag !!python/unicode: cloud-init of Debian 13 rejects it")
    try:
        return _loaded(part.text, shape)
    except _Unloadable as error:
        if part.strict and (alone or error.syntax):
            hint = "" if error.syntax else "cloud-init would drop all of it"
            raise InputError(f"{part.where}{error}", hint=hint) from None
        warnings.append(f"{part.where}{error}; cloud-init drops all of it")
        return None


def _loaded(text: str, shape: type) -> tuple[Any, list[str]]:
    node = None
    if re.search("[\udc80-\udcff]", text):
        raise _Unloadable("a part with letters beyond ASCII needs Content-Transfer-Encoding: base64")
    try:
        loader = _Loader(text)
        if (node := loader.get_single_node()) is None:
            return shape(), []
        keys = [key.value for key, _ in node.value] if isinstance(node, yaml.MappingNode) else []
        value = loader.construct_document(node)
    except yaml.MarkedYAMLError as error:
        line = error.problem_mark.line + 1 if error.problem_mark else 1
        raise _Unloadable(f"its line {line} is not valid YAML: {error.problem}", syntax=not node) from None
    except RecursionError:
        raise _Unloadable("not valid YAML: nested too deeply", syntax=not node) from None
    # PyYAML converts dates and tagged values without a check.
    except (yaml.YAMLError, ValueError, TypeError, LookupError, AttributeError, OverflowError) as error:
        raise _Unloadable(f"not valid YAML: {error}", syntax=not node) from None
    if not isinstance(value, shape | None):
        wanted = "a key with its value, such as packages: [git]" if shape is dict else "a list"
        raise _Unloadable(f"its line {node.start_mark.line + 1} must begin {wanted}")
    return value or shape(), [key for key in keys if isinstance(key, str)]
