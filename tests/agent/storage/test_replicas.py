"""Replicas on another site: the file's word for it, what the disk service hears, and what the LUC lacks."""

from __future__ import annotations

from pathlib import Path

import pytest

from lucos.cluster.disk_service import LEAVES_TAG, peers_of
from lucos.common.errors import InputError
from lucos.disks.replicas.choice import PEERS_MAX, SITE_PEERS
from lucos.disks.service import control
from lucos.environments.vefile.reader import parse_ve
from lucos.hypervisors.disk_client import Disks
from lucos.model import VmSpec
from lucos.monitoring.doctor.checks.replicas import judge_replicas, judge_store_sites
from lucos.overlay import Member
from lucos.storage import protocol

FAR = 'replica = "other-site"'


def db(ve: str = "", vm: str = "") -> VmSpec:
    return parse_ve(f'[ve]\nname = "shop"\nimage = "mini"\n{ve}\n[[vm]]\nname = "db"\n{vm}').vms[0]


@pytest.mark.parametrize(
    ("ve", "vm", "durability", "other_site"),
    [
        (FAR, "", "replicated", True),
        ('durability = "host"', FAR, "replicated", True),
        (FAR, 'durability = "host"', "host", False),
        (FAR, 'durability = "replicated"', "replicated", True),
        (FAR, 'replica = "near"', "replicated", False),
    ],
)
def test_a_vm_overrides_what_its_ve_says(ve: str, vm: str, durability: str, other_site: bool) -> None:
    assert (db(ve, vm).durability, db(ve, vm).other_site) == (durability, other_site)


@pytest.mark.parametrize(
    ("vm", "why"),
    [
        (f'{FAR}\ndurability = "every 5 min"', 'needs durability = "replicated", not "every 5 min"'),
        (f'{FAR}\ndisk = "fresh"', "db has a fresh disk"),
        ('replica = "far"', "near or other-site"),
    ],
)
def test_a_contradiction_is_refused_at_its_line(vm: str, why: str) -> None:
    with pytest.raises(InputError, match=r"^7\b") as refusal:
        db(vm=vm)
    assert why in refusal.value.in_full


def test_the_disk_service_hears_where_the_replica_belongs(tmp_path: Path) -> None:
    heard: list[object] = []
    with control.answering(
        tmp_path, [control.operation(protocol.Replicate)(lambda **said: heard.append(said["other_site"]))]
    ):
        for spec in (db(FAR), db('replica = "near"')):
            Disks(tmp_path, 0).replicate("a", spec)
    assert heard == [True, False]


def test_the_disk_service_knows_far_sites_and_hosts_that_leave() -> None:
    def member(name: str, site: str, rtt_s: float, *tags: str) -> Member:
        return Member(name, name, 1, 1, site, tags=dict.fromkeys(tags, "1"), rtt_s=rtt_s)

    near = [member(f"p{n}", "paris", n / 1e5) for n in range(60)]
    far = [member(f"l{n}", "lyon", 0.01 + n / 1e5) for n in range(20)]
    peers = peers_of(near[0], [*far, *near, member("old", "paris", 1.0, LEAVES_TAG)], 7)
    assert [peer.site for peer in peers] == [*["paris"] * PEERS_MAX, *["lyon"] * SITE_PEERS, "paris"]
    assert [peer.name for peer in peers if peer.leaves] == ["old"]


@pytest.mark.parametrize(
    ("sites", "lack"),
    [("a", "no other host"), ("aaa", "no other site"), ("aba", "after the loss of the site a"), ("abc", "")],
)
def test_a_cluster_says_what_it_lacks_to_outlive_a_site(sites: str, lack: str) -> None:
    hosts = {f"h{number}": site for number, site in enumerate(sites)}
    found = [finding.text for finding in judge_replicas("h0", [db(FAR)], hosts, hosts)]
    assert [lack in text for text in found] == [True] * bool(lack)


def test_the_doctor_says_when_images_have_yet_to_reach_a_second_site() -> None:
    (found,) = judge_store_sites("h0", [db(FAR)], ["paris"])
    assert found.text.startswith("shop.db: images are not yet on two sites")
    assert not judge_store_sites("h0", [db()], ["paris"])
    assert not judge_store_sites("h0", [db(FAR)], ["lyon", "paris"])
    assert not judge_store_sites("h0", [db(FAR)], None)
