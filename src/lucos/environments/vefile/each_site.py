"""VE files with `each_site`: templates from which each site gets an ordinary VE file."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from typing import Any

import msgspec
from msgspec.structs import replace

from lucos.common.errors import InputError
from lucos.common.texts import cleaned
from lucos.common.toml_editor import Data, TomlEditor
from lucos.common.tomlfile import Document
from lucos.common.typos import did_you_mean
from lucos.environments.vefile.cloud_init import CloudInitTable, is_key, names_file
from lucos.model.names import VeName
from lucos.model.site_selector import SiteSelector
from lucos.model.vefile import VeFile

_PLACEHOLDER = re.compile(r"\{\{\s*site\.([\w-]+)\s*\}\}")
_JOINS_LATER = "joins_later"
_CONTROL = re.compile(r"[\x00-\x1f\x85\u2028\u2029]")


class _Ve(msgspec.Struct):
    name: VeName
    each_site: str
    sites: list[str] = []


class _Head(msgspec.Struct):
    ve: _Ve
    site: dict[str, Any] = {}
    cloud_init: CloudInitTable = msgspec.field(default_factory=CloudInitTable, name="cloud-init")


def is_template(text: str, file: str) -> bool:
    table = Document(text, file).data.get("ve") if "each_site" in text else None
    return isinstance(table, dict) and "each_site" in table


def _head_of(document: Document) -> _Head:
    """The reader checks the other keys, once they have a site's values."""
    data = {key: document.data[key] for key in _Head.__struct_encode_fields__ if key in document.data}
    if isinstance(table := data.get("ve"), dict):
        data["ve"] = {key: table[key] for key in _Ve.__struct_fields__ if key in table}
    document.data = data
    return document.convert(_Head)


def _check_values(document: Document, table: str, values: Data) -> None:
    for key, value in values.items():
        if not isinstance(value, str | int) or _CONTROL.search(str(value)):
            why = f"{table}.{key} must be one line of text, a whole number, true or false"
            hint = 'a name with a dot needs quotes: [site."a.b"]' if isinstance(value, dict) else ""
            raise document.error(f"{table}.{key}", why, hint)


class Template:
    """[site] has the default values, and [site.NAME] those of one site. Raises `InputError`."""

    def __init__(self, file: VeFile) -> None:
        file = replace(file, text=cleaned(file.text))  # as sites with 0.4.0 read it
        document = Document(file.text, file.name)
        head = _head_of(document)
        if head.ve.sites:
            raise document.error("ve.sites", "a VE on each site cannot also span sites", "take this line out")
        try:
            self.selector = SiteSelector.parse(head.ve.each_site)
        except InputError as error:
            raise document.error("ve.each_site", error.message, error.hint) from None
        self.name, self.file, self._cloud_init = head.ve.name, file, head.cloud_init
        self.values = {site.lower(): it for site, it in head.site.items() if isinstance(it, dict)}
        self._defaults = {key: it for key, it in head.site.items() if not isinstance(it, dict)}
        _check_values(document, "site", self._defaults)
        for site, values in self.values.items():
            _check_values(document, f"site.{site}", values)
        editor = TomlEditor(file.text)
        editor.data.pop("site", None)
        del editor.data["ve"]["each_site"]
        self._text = editor.text

    def check_keys(self) -> None:
        """A site with a misspelt key would silently get the default. Needs the named files."""
        used = _PLACEHOLDER.findall("\n".join([self._text, *self.file.files.values()]))
        known = {*used, *self._defaults, _JOINS_LATER}
        for site, values in self.values.items():
            if key := min(values.keys() - known, default=""):
                why = f"nothing uses {key} of [site.{site}]{did_you_mean(key, known)}"
                raise InputError(why, hint="correct or remove it; to keep it, give it a default under [site]")

    def check_sites(self, known: Collection[str]) -> None:
        """A site with a misspelt name would silently get the defaults."""
        for site, values in self.values.items():
            if site not in known and values.get(_JOINS_LATER) is not True:
                why = f"[site.{site}] names no site{did_you_mean(site, known)}"
                hint = f"correct or remove it; if {site} has yet to join, add {_JOINS_LATER} = true under it"
                raise InputError(why, hint=hint)

    def render(self, site: str, images: Mapping[str, str]) -> VeFile:
        """The site's file, with other names for some `images`. It has nothing of other sites."""
        editor = TomlEditor(self._text)
        self._fill_all(editor.data, site)
        _rename_images(editor.data, lambda image: images.get(image, image))
        names = [name for name in self._files_of(site) if name in self.file.files]
        files = {name: self._filled(self.file.files[name], site) for name in names}
        return replace(self.file, text=editor.text, files=files)

    def images_of(self, site: str, *, of_data_disks: bool = True) -> list[str]:
        data, found = TomlEditor(self._text).data, dict[str, str]()
        if not of_data_disks:
            data.pop("disk", None)
        _rename_images(self._fill_all(data, site), lambda image: found.setdefault(image, image))
        return [*found]

    def named_files(self) -> list[str]:
        """The files that the defaults or the values of any site name."""
        found = set()
        for site in (*self.values, ""):
            with suppress(InputError):  # the plan names the missing value
                found.update(self._files_of(site))
        return sorted(found)

    @property
    def has_user_data_by_site(self) -> bool:
        data = self._cloud_init.user_data
        keys = _PLACEHOLDER.findall(self.file.files.get(data, data))
        is_own_file = names_file(data) and _PLACEHOLDER.search(data)
        return bool(is_own_file) or any(key in values for values in self.values.values() for key in keys)

    @property
    def shares_host_keys(self) -> bool:
        from lucos.environments.vefile.identity import identity_keys  # here, as few files need YAML

        data = self.file.files.get(self._cloud_init.user_data, self._cloud_init.user_data)
        return "ssh_keys" in identity_keys(_PLACEHOLDER.sub("value", data))

    def _files_of(self, site: str) -> list[str]:
        keys = [self._filled(key, site) for key in self._cloud_init.ssh_keys]
        data = self._cloud_init.user_data
        names = [self._filled(data, site)] if names_file(data) else []
        return names + [key for key in keys if not is_key(key)]

    def _fill_all(self, data: Any, site: str) -> Any:
        """Changes tables in place, so that they keep their comments. A lone placeholder keeps its type."""
        if isinstance(data, dict):
            data.update({key: self._fill_all(value, site) for key, value in data.items()})
        elif isinstance(data, list):
            return [self._fill_all(value, site) for value in data]
        elif isinstance(data, str):
            alone = _PLACEHOLDER.fullmatch(data)
            return self._value(alone[1], site) if alone else self._filled(data, site)
        return data

    def _filled(self, text: str, site: str) -> str:
        def spelled(placeholder: re.Match[str]) -> str:
            value = self._value(placeholder[1], site)
            return value if isinstance(value, str) else str(value).lower()

        return _PLACEHOLDER.sub(spelled, text)

    def _value(self, key: str, site: str) -> Any:
        values = {**({"name": site} if site else {}), **self._defaults, **self.values.get(site, {})}
        if key not in values:
            hint = f"set {key} under [site.NAME], or a default under [site], and apply the file"
            raise InputError(f"the file has no value for site.{key}", hint=hint)
        return values[key]


def _rename_images(data: Data, renamed: Callable[[str], str]) -> None:
    """Skips values of the wrong type, which the reader reports."""

    def value_for(value: Any) -> Any:
        if isinstance(value, list):
            return [*map(value_for, value)]
        return renamed(value) if value and isinstance(value, str) else value

    arrays = [data[key] for key in ("vm", "disk") if isinstance(data.get(key), list)]
    for table in (data["ve"], *(table for array in arrays for table in array if isinstance(table, dict))):
        table.update({key: value_for(table[key]) for key in ("image", "cdrom") if key in table})
