"""A VM gets more CPUs, more memory and other limits while it runs."""

from __future__ import annotations

import pytest
from test_change_ve import actions, applied, crowded, proposed
from ve_stories import Story

from lucos.common.errors import InputError
from lucos.environments.vefile.reader import parse_ve
from lucos.model.vm.limits import Limits

FILE = """
[ve]
name = "shop"
image = "mini"

[[vm]]
name = "db"
cpu = 1
memory_mib = 256
cpu_max = 2
memory_max_mib = 896
"""


def test_a_neighbour_makes_room_for_a_vm_that_grows(story: Story) -> None:
    crowded(story)
    applied(story, parse_ve(FILE))
    larger = FILE.replace("256", "768").replace("cpu = 1", "cpu = 2") + "limits = { disk_iops = 50 }"
    proposal = applied(story, parse_ve(larger))
    assert actions(proposal) == ["Migrate"]
    assert proposal.settings == (
        "cpu of shop.db: 1 -> 2",
        "memory_mib of shop.db: 256 -> 768",
        "limits.disk_iops of shop.db: none -> 50",
    )
    (alone,) = story.luc.fleet.sample(story.where("shop.db"))
    assert (alone.spec.cpu, alone.spec.memory_mib, alone.spec.limits) == (2, 768, Limits(disk_iops=50))
    assert not applied(story, parse_ve(larger)).settings


def test_what_needs_a_reboot_is_marked_with_the_reason(story: Story) -> None:
    applied(story, parse_ve(FILE))
    for text, said in {
        FILE.replace("256", "128"): "a running VM cannot shrink",
        FILE.replace("256", "300"): "grows in steps of 128 MiB",
        FILE.replace("256", "1024").replace("896", "1024"): "started with memory_max_mib 896",
        FILE.replace("896", "1024"): "memory_max_mib of shop.db: 896 -> 1024",
    }.items():
        first = proposed(story, parse_ve(text)).settings[0]
        assert said in first
        assert "needs a reboot" in first


@pytest.mark.parametrize(
    ("text", "said"),
    [
        (FILE.replace("cpu = 1", "cpu = 3"), "8:1: cpu 3 is more than cpu_max 2"),
        (FILE + "limits = { iops = 5 }", "12:1: .* has no field iops"),
        (FILE + "[vm.limits]\ncpu_shares = 0", "13:1: .*cpu_shares"),
    ],
)
def test_errors_are_at_their_lines(text: str, said: str) -> None:
    with pytest.raises(InputError, match=said):
        parse_ve(text, file="shop.luc")
