"""The hosts that power saving keeps on, or wakes, for the administrator or for clients. Pure functions."""

from __future__ import annotations

from lucos.api.power_saving import SavingSettings
from lucos.common.plain import listed
from lucos.environments.messages import Surveyed


def publishing_ves(survey: Surveyed) -> list[str]:
    """The VEs with ports at the addresses of all hosts."""
    return [ve.name for ve in survey.ves if any(not port.address for port in ve.published)]


def kept_hosts(settings: SavingSettings, survey: Surveyed) -> dict[str, str]:
    """Each such host, with a phrase that follows its name.

    Only the administrator knows which addresses the clients of a published port use.
    """
    sites = {host: snapshot.node.site for host, snapshot in survey.snapshots.items()}
    sites |= {host: node.site for host, node in survey.asleep.items()}
    kept = dict.fromkeys(settings.keep, "is named by --keep")
    if ves := publishing_ves(survey):
        decided = {sites.get(host) for host in kept}
        why = f"forwards the ports of {listed(ves, 3)}, and --keep names no host of its site for clients"
        kept |= {host: why for host, site in sites.items() if site not in decided}
    return kept
