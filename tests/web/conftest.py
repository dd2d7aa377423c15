"""One cluster with its HTTPS server for the tests of a file. Each test chooses names of its own."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest

from lucos.api.web import Role
from support.web_luc import WebLuc


@pytest.fixture(scope="module")
def luc(tmp_path_factory: pytest.TempPathFactory) -> Iterator[WebLuc]:
    with closing(WebLuc(tmp_path_factory.mktemp("web"))) as made:
        made.enable()
        yield made


@pytest.fixture(scope="module")
def look(luc: WebLuc) -> str:
    return luc.token("looker")


@pytest.fixture(scope="module")
def govern(luc: WebLuc) -> str:
    return luc.token("governor", Role.GOVERN)
