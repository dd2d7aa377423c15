"""The values of sites in a VE file, and the order of sites in waves."""

import tomllib

import pytest

from lucos.api.rollouts import SiteState
from lucos.common.errors import InputError
from lucos.environments.vefile.each_site import Template
from lucos.environments.vefile.options import ReadOptions
from lucos.environments.vefile.reader import check_without_hosts, pack
from lucos.model.vefile import VeFile
from lucos.sites.rollouts.decision import Copy
from lucos.sites.rollouts.waves import divide, listeners, turn_of

SHOPS = [f"s{number:02}" for number in range(30)]
TAGS = {site: ("pilot",) if site > "s27" else () for site in SHOPS}
FILE = """\
[ve]
name = "till"
each_site = "all"
image = "till"
[[vm]]
name = "pos"
check = "exec:echo {{ site.word }}"
[cloud-init]
user_data = "{{ site.data }}.yaml"
[site]
data = "usual"
word = 'a" b = "{{ site.data }}'
[site.Lyon]
data = "lyon"
"""


def test_a_site_gets_its_own_files_and_values_as_text(tmp_path):
    (tmp_path / "till.luc").write_text(FILE)
    for name in ("usual", "lyon"):
        (tmp_path / f"{name}.yaml").write_text("#cloud-config\nhostname: {{ site.name }}\n")
    template = Template(pack(tmp_path / "till.luc", ReadOptions())[1])
    template.check_keys()
    file = template.render("nice", {"till": "till-1"})
    check_without_hosts(file)
    assert file.files == {"usual.yaml": "#cloud-config\nhostname: nice\n"}
    data = tomllib.loads(file.text)
    assert data["vm"] == [{"name": "pos", "check": 'exec:echo a" b = "{{ site.data }}'}]
    assert (data["ve"]["image"], "lyon" in file.text.lower()) == ("till-1", False)
    assert [*template.render("lyon", {}).files] == ["lyon.yaml"]
    assert template.has_user_data_by_site


@pytest.mark.parametrize(
    ("text", "gates", "first", "last"),
    [
        ("1,10%,100%", (1, 3), "s00", "s29"),
        ("s07+s09,tag:pilot", (2, 4), "s07", "s27"),
        ("1,100%,s00", (1, 29), "s01", "s00"),
        ("100%", (), "s00", "s29"),
    ],
)
def test_waves_are_totals_or_sites(text, gates, first, last):
    waves = divide(text, SHOPS, TAGS)
    assert (waves.gates, waves.order[0], waves.order[-1], sorted(waves.order)) == (gates, first, last, SHOPS)


@pytest.mark.parametrize("text", ["0", "101%", "-1", "1,,2", "1.5", "rome", "tag:none", "1," * 20 + "1"])
def test_bad_waves_are_refused(text):
    with pytest.raises(InputError, match="--waves"):
        divide(text, SHOPS, TAGS)


@pytest.mark.parametrize("value", ['"a\\nb"', "[1]", "1.5", "{ a = 1 }"])
def test_a_bad_value_names_its_site(value):
    with pytest.raises(InputError, match=r"site\.lyon\.word must be one line"):
        Template(VeFile(f"{FILE}word = {value}\n"))


def test_shops_that_all_return_later_still_have_a_canary():
    assert divide("1,100%", [], TAGS).gates == (1,)


def test_a_change_that_silences_shops_does_not_take_them_one_by_one():
    waves = divide("1", SHOPS, TAGS)
    turns = [turn_of(waves, SHOPS[:n], (), dict.fromkeys(SHOPS, SiteState.UNREACHABLE)) for n in range(30)]
    assert [n for n, turn in enumerate(turns) if not turn.wait] == [0, 1, 2]


def test_a_waiting_shop_asks_only_its_neighbour_and_no_shop_hears_from_many():
    assert turn_of(divide("1", SHOPS, TAGS), SHOPS[:20], (), {}).ask == ("s19",)
    told = [other for site in SHOPS for other in listeners(SHOPS, site)]
    assert {told.count(site) for site in SHOPS} <= {1, 2, 3}


def test_a_copy_that_another_release_has_laid_out_has_the_same_settings():
    copy = Copy("lyon", '# mark\n[ve]\nname = "till"\n')
    assert copy.has_settings_of("# mark\n\n[ve]\nname = 'till'")
    assert not copy.has_settings_of("# mark\n[ve]\nname = 'shop'")
    assert not copy.has_settings_of("# other files\n[ve]\nname = 'till'")
