"""Selectors of sites, and sections of the shared settings."""

import pytest

from lucos.common.errors import InputError
from lucos.model.site_selector import SiteSelector
from lucos.sites.shared.entries import Script
from lucos.sites.shared.sections import Section

SITES = {"paris": (), "lyon": ("shop", "south"), "lille": ("shop",), "all": ()}


@pytest.mark.parametrize(
    ("text", "selected"),
    [
        ("all", "all lille lyon paris"),
        ("site:all", "all"),
        ("Paris, lyon,paris", "lyon paris"),
        ("tag:shop", "lille lyon"),
        ("tag:south,paris", "lyon paris"),
    ],
)
def test_a_selector_is_the_union_of_its_terms(text: str, selected: str) -> None:
    selector = SiteSelector.parse(text)
    assert selector.select(SITES) == selected.split()
    assert SiteSelector.parse(str(selector)) == selector


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("", "not the name of a site"),
        ("lyon,", "not the name of a site"),
        ("tags:shop", "tag:TAG"),
        ("tag:", "not a tag"),
        ("paris,lyom", "no site 'lyom' (did you mean lyon?"),
        ("shop", "did you mean tag:shop?"),
        ("paris,tag:shops", "no site has the tag 'shops' (did you mean tag:shop?"),
    ],
)
def test_a_bad_selector_names_its_fault(text: str, said: str) -> None:
    with pytest.raises(InputError) as caught:
        SiteSelector.parse(text).select(SITES)
    assert said in caught.value.in_full


def test_a_stored_selector_outlives_its_sites() -> None:
    assert SiteSelector.parse("nice,tag:gone,lyon").matching(SITES) == ["lyon"]


def test_a_section_keeps_what_a_later_release_wrote() -> None:
    scripts, kept = Section("s/", Script), {"s/a": '{"text":"a","later":1}', "later/x": "1"}
    after = scripts.edited(kept | {"s/b": "{}"}, {"a": Script("a"), "b": None, "c": Script("c")})
    assert scripts.all_in(after) == {"a": Script("a"), "c": Script("c")}
    assert after.items() >= kept.items()
