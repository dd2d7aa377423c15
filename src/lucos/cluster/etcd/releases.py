"""Decides from their etcd versions which hosts can be registry members.

An etcd cluster runs at the version of its oldest member, and never downgrades. An older etcd cannot join it,
and a newer one can. Debian 12 has 3.4, Debian 13 has 3.5. Source:
https://etcd.io/docs/v3.5/upgrades/upgrade_3_5/
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping

from lucos.cluster.member_plan import seats_wanted
from lucos.common.child_processes import run_program
from lucos.common.errors import EnvironmentMissing, Refused
from lucos.networks.encryption import RELAY_TAG
from lucos.overlay import Member

ETCD_TAG = "etcd"
"""The membership tag in which a host announces its release of etcd, such as 3.5."""
UPGRADE = "Debian 13 has etcd 3.5"


def installed_release() -> str:
    """The release of this host's etcd; "" without one."""
    try:
        output = run_program("etcd", "--version", check=False).stdout
    except (EnvironmentMissing, OSError):
        return ""
    return ".".join(map(str, numbers(output)))


def numbers(version: str) -> tuple[int, ...]:
    """Parse the major and minor version: "3.5.16" gives (3, 5). Empty if the text has no version."""
    found = re.search(r"(\d{1,4})\.(\d{1,4})", version)
    return (int(found[1]), int(found[2])) if found else ()


def releases_of(members: Iterable[Member]) -> dict[str, str]:
    """The etcd version of each host; "" for agents of earlier releases, which announce none.

    Hosts behind NAT are omitted: they are never registry members.
    """
    return {member.node: member.tags.get(ETCD_TAG, "") for member in members if RELAY_TAG not in member.tags}


def registry_release(releases: Mapping[str, str], voters: Collection[str]) -> str:
    """The lowest etcd version among the members `voters`; "" if it is unknown."""
    return min((releases.get(host, "") for host in voters), key=numbers, default="")


def too_old(releases: Mapping[str, str], voters: Collection[str]) -> list[str]:
    """The hosts whose etcd is known to be older than the registry's."""
    least = numbers(registry_release(releases, voters))
    return sorted(host for host, release in releases.items() if () < numbers(release) < least)


def refuse_too_old(node: str, release: str, releases: Mapping[str, str], voters: Collection[str]) -> None:
    """Raise `Refused` if a new host is needed as a voter, but its etcd is too old.

    With three eligible hosts the cluster survives the loss of any one, and older hosts may join.
    """
    unable = too_old({**releases, node: release}, voters)
    able = releases.keys() - {*unable}
    if node in unable and node not in releases and seats_wanted(len(able)) == 1:
        raise Refused(
            (
                f"{node} has etcd {release}, which cannot join the registry's etcd "
                f"{registry_release(releases, voters)}: the cluster would not survive the loss of "
                f"{' or '.join(sorted(voters))}"
            ),
            hint=(
                f"upgrade {node} ({UPGRADE}), or let three hosts with the newer etcd join first. "
                "While the cluster has no VMs: luc cluster leave on its hosts, luc cluster create "
                f"on {node}, then luc cluster join on them"
            ),
        )
