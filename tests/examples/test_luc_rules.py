"""docs/how-to/cluster-rules.md: the lab's story with real guests, and the scenario."""

import json
from pathlib import Path

import pytest
from reader import save, sh

PAGE = "how-to/cluster-rules.md"


def hosts():
    return {vm["node"] for vm in json.loads(sh("luc ps shop -o json"))}


@pytest.mark.lab
@pytest.mark.usefixtures("lab_name")
def test_the_rules_keep_real_guests_off_the_storage_host():
    save(PAGE, "plasma infrastructure", "$front", "site.plasma")
    save(PAGE, "toml ve-with-names", "$front", "shop.luc")
    sh("luc lab up --nodes 3")
    sh("luc node tag h3 storage --yes")
    assert "+ ban($ALL_VMS, {h3}) (site.plasma:2)" in sh("luc rules apply site.plasma --yes")
    sh("luc run shop.luc")
    assert hosts() == {"h1", "h2"}
    assert "site.plasma:2" in sh("luc migrate shop.web1 h3", 5)
    assert "cannot hold for shop" in sh("luc node tag h2 storage --yes", 5)

    Path("site.plasma").write_text(Path("site.plasma").read_text().replace("$tag.storage", "{h1}"))
    assert "migrate" in sh("luc rules apply site.plasma --yes")
    assert hosts() == {"h2", "h3"}
    shown = sh("luc rules show")
    assert "$front = {h2, h3}" in shown
    assert "against" not in shown
    assert "warnings" not in shown


def test_a_scenario_keeps_its_rules():
    save(PAGE, "toml scenario", "racks", "racks.toml")
    sh("luc sim run racks.toml -o out")
    (found,) = Path("out").rglob("summary.json")
    summary = json.loads(found.read_text())
    assert not summary["laws_broken"]
    assert summary["settings"]["rules"]["tags"] == {"storage": ["h1", "h7"]}
