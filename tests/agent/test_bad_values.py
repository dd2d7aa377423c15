"""A bad value in a request or a VE file gets a message with the allowed values."""

import json

import pytest
from msgspec import inspect

from lucos.api.protocol import read_request
from lucos.api.requests import REQUESTS
from lucos.common.errors import InputError
from lucos.environments.vefile.reader import _File


@pytest.mark.parametrize(
    ("op", "args", "text"),
    [
        ("resizedisk", {"disk": "a.b", "size_gib": 3}, "disk must be 1 to 20 letters .*, not 'a.b'$"),
        ("resizedisk", {"disk": "a"}, "size_gib is missing: it must be a whole number"),
        ("edit", {"edits": {"ports": [{"port": 0}]}}, "ports.port must be .* from 1 to 65535, not 0$"),
        ("edit", {"edits": {"restart": "yes"}}, "one of never, on-failure, always"),
        ("edit", {"edits": {"ram": 1}}, "edits has no field 'ram'; there are: cpu, memory_mib"),
        ("run", {"file": {"text": "", "files": {"a": 1}}}, "file.files must be a text$"),
    ],
)
def test_a_request_names_the_field_and_its_values(op, args, text):
    with pytest.raises(InputError, match=text):
        read_request(json.dumps({"op": op, "args": args}).encode())


def test_a_message_has_no_errno():
    assert InputError(f"cannot read: {OSError(2, 'No such file')}").message == "cannot read: No such file"


def test_every_pattern_has_a_description():
    seen = set()

    def undescribed(info, where):
        if id(info) in seen or "description" in (getattr(info, "extra_json_schema", None) or ()):
            return
        seen.add(id(info))
        if getattr(info, "pattern", None):
            yield where
        for field in getattr(info, "fields", ()):
            yield from undescribed(field.type, f"{info.cls.__name__}.{field.name}")
        inner = [getattr(info, name, None) for name in ("type", "item_type", "key_type", "value_type")]
        for each in (*inner, *getattr(info, "types", ()), *getattr(info, "item_types", ())):
            yield from undescribed(each, where)

    infos = inspect.multi_type_info([_File, *REQUESTS.values()])
    assert [where for info in infos for where in undescribed(info, "")] == []
