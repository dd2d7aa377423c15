"""Hosts with Debian 12 and 13 in one cluster: an older etcd cannot join a newer one."""

from __future__ import annotations

import pytest

from lucos.cluster.etcd.releases import installed_release, numbers, refuse_too_old, too_old
from lucos.cluster.member_plan import Do, MemberChange, Seat, next_step
from lucos.common.errors import Refused


def test_the_oldest_member_decides_who_can_keep_the_registry() -> None:
    releases = {"h1": "3.5", "h2": "3.4", "h3": "3.10", "h4": ""}
    assert too_old(releases, ["h1"]) == ["h2"]
    assert too_old(releases, ["h3"]) == ["h1", "h2"]
    assert too_old(releases, ["h2", "h3"]) == []
    assert too_old(releases, ["h3", "h4"]) == [], "nobody knows the release of h4"


def test_an_older_host_is_refused_only_while_the_registry_needs_it() -> None:
    with pytest.raises(Refused, match=r"h2 has etcd 3\.4, which cannot join .* 3\.5") as refusal:
        refuse_too_old("h2", "3.4", {"h1": "3.5"}, ["h1"])
    assert "luc cluster create on h2" in refusal.value.hint
    refuse_too_old("h4", "3.4", dict.fromkeys(["h1", "h2", "h3"], "3.5"), ["h1"])
    refuse_too_old("h2", "3.5", {"h1": "3.4"}, ["h1"])
    refuse_too_old("h2", "3.4", {"h1": "3.5", "h2": "3.4"}, ["h1"])  # a member renews its certificate
    refuse_too_old("h2", "3.4", {"h1": "3.5"}, [])  # somebody else keeps the registry


def test_a_registry_that_shrinks_keeps_its_oldest_member() -> None:
    seats = [Seat("h1", leads=True, release=(3, 5)), Seat("h2", release=(3, 4))]
    assert next_step(["h1", "h2"], seats) == MemberChange(Do.REMOVE, "h1")


def test_the_release_is_read_from_the_program() -> None:
    assert numbers(installed_release()) >= (3, 4)
