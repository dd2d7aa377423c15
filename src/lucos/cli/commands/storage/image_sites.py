"""What `luc image ls` and `luc image rm` do in other autonomous sites."""

from __future__ import annotations

from collections.abc import Mapping

from lucos.api import Client, requests
from lucos.cli.image_client import ImageClient
from lucos.cli.options import confirm
from lucos.cli.output.render import say
from lucos.common.errors import InputError, LucError, OperationFailed, UnknownObject, Unreachable
from lucos.common.plain import listed, one_line


def warn_of_sites(errors: Mapping[str, str]) -> None:
    for why in sorted({*errors.values()}):
        sites = listed(sorted(site for site in errors if errors[site] == why), 10)
        say(one_line(f"warning: cannot list the images of {sites}: {why}"))


def remove_in_all_sites(name: str, yes: bool) -> None:
    if "@" in name or Client.default_site:
        raise InputError(
            "--all-sites takes a name without a site or a version", hint="each site numbers its own versions"
        )
    with ImageClient() as images:
        if (agent := images.agent_at("")) is None:
            raise Unreachable(
                "--all-sites needs an agent, and none answers",
                hint="run the command on a host, or in luc lab shell; luc doctor checks the agent",
            )
        others = images.of_other_sites(requests.SiteImages(names=(name,)))
        copies = {(site := row.name.partition("/")[0]): f"{site}/{name}" for row in others.images}
        if images.call(requests.Images(names=(name,))).images:
            copies[""] = name
    warn_of_sites(others.errors)
    if copies:
        confirm(f"remove {', '.join(copies.values())} with all versions?", yes)
    elif not others.errors:
        raise UnknownObject(f"no site has an image {name!r}", hint="luc image ls lists the images")
    failed = []
    for site, copy in copies.items():
        try:
            Client(agent.path, site).call(requests.DeleteImage(name))
            print(f"removed {copy}")
        except LucError as error:
            say(one_line(f"{copy}: {error.message}"))
            failed.append(site or "this site")
    if left := [*failed, *sorted(others.errors)]:
        kind = OperationFailed if failed else Unreachable
        raise kind(f"{name} may still be in {listed(left, 10)}", hint="repeat the command to remove the rest")
