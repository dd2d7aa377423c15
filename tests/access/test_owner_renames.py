"""A renamed VE stays its owner's, and reaches no other owner's data."""

import pytest

from lucos.api import requests as r
from lucos.common.errors import AlreadyExists


def test_a_rename_keeps_the_owner_and_respects_the_trash_of_others(luc):
    luc.bob(r.Launch("mini", "vault"))
    luc.bob(r.Delete("vault"))
    luc.anna(r.Launch("mini", "one"))
    for user, old, new in ((luc.anna, "one", "two"), (luc.root, "two", "three")):
        with pytest.raises(AlreadyExists):
            user(r.Rename(old, "vault", restart=True))
        assert [each.vm for each in user(r.Rename(old, new, restart=True)).outcomes] == [f"{new}.{new}"]
        assert [(row.id, row.state) for row in luc.anna(r.Ps())] == [(f"{new}.{new}", "running")]
    assert luc.bob(r.Undo("vault"))[0].ok
