"""What the options of `luc launch` and `luc set` assume about their rows."""

from typing import Literal, get_args, get_origin

import pytest
from msgspec.inspect import type_info

from lucos.model.vm.fields import WITH_OPTION, Setting


@pytest.mark.parametrize("row", WITH_OPTION.values(), ids=list(WITH_OPTION))
def test_a_ve_file_takes_only_values_that_the_option_can_set(row: Setting) -> None:
    if row.bare_kind is int:
        info = type_info(row.kind)
        minimum = getattr(info, "type", info).ge or 0  # a description wraps the type
        assert minimum >= 1, "0 removes the key: write Annotated[int, msgspec.Meta(ge=1)]"
    elif get_origin(row.bare_kind) is Literal:
        assert all(isinstance(choice, str) and choice != "off" for choice in get_args(row.bare_kind))
    else:
        assert row.bare_kind in (bool, str), "write this option by hand"
