"""`luc host set-site`: corrects the site that this host got at its join."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from lucos.agent.tables import TABLES
from lucos.api import requests
from lucos.api.client import Client
from lucos.cluster.join import systemd
from lucos.common.atomic_files import write_durably
from lucos.common.errors import Refused
from lucos.common.plain import listed
from lucos.common.toml_editor import TomlEditor
from lucos.control.config import AgentConfig, load_config
from lucos.control.federation.directory import check_name
from lucos.sites.split.participant import Participant
from lucos.sites.split.services import SplitServices


def set_site(file: Path, site: str, confirm: Callable[[str], None]) -> str:
    """A repeated command only restarts the services."""
    check_name(site)
    config = load_config(file)
    node = config.agent.node
    if site != config.agent.site:
        site = _checked(config, site)
    effects = "Rules that name sites may then migrate VMs. An autonomous site keeps its name."
    confirm(f"restart the agent of {node} in the site {site}? {effects}")
    editor = TomlEditor(file.read_text())
    editor.data["agent"]["site"] = site
    write_durably(file.resolve(), editor.text.encode())
    if not systemd.manages(file):
        return f"{node} is in {site} once you restart its agent and its disk service"
    systemd.stop_agent()
    try:
        systemd.reload_disks(wait=True)
    finally:
        systemd.start(Path(config.agent.socket))
    return f"{node} is in {site} now"


def _checked(config: AgentConfig, site: str) -> str:
    """The site as the other hosts spell it."""
    me, client = config.agent, Client(config.agent.socket)
    if Participant(SplitServices(config, TABLES)).held:
        raise Refused("a site is being split off", hint="repeat the command after the split")
    for row in client.call(requests.SiteLs(cached=True, others=True)):
        if site.lower() in (row.name.lower(), row.registry):
            raise Refused(
                f"{site} is an autonomous site, with another registry than {me.node}",
                hint=f"luc host drain {me.node}, luc cluster leave, "
                f"then type what luc --site {row.registry} cluster invite prints",
            )
    local_vms = {row.id for row in client.call(requests.Ps()) if row.node == me.node}
    for lan in client.call(requests.Lans()) if local_vms else ():
        if lan.site and (cut_off := local_vms.intersection(lan.vms)):
            why = f"{listed(sorted(cut_off))} would lose the LAN {lan.name}, which only {lan.site} has"
            raise Refused(why, hint=f"first run luc host drain {me.node}")
    others = (row.site for row in client.call(requests.Nodes(quick=True)) if row.name != me.node)
    return next((known for known in others if known.lower() == site.lower()), site)
