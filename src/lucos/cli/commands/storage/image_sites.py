"""Offers of images, and what `luc image ls` and `luc image rm` do in other autonomous sites."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from typing import Annotated

from msgspec.structs import replace

from lucos.api import Client, requests
from lucos.api.answers import ImageRow
from lucos.cli.image_client import ImageClient
from lucos.cli.invocation import Cli, PlainCli
from lucos.cli.options import confirm
from lucos.cli.output.render import Column, say, working
from lucos.common.errors import InputError, LucError, OperationFailed, UnknownObject, Unreachable
from lucos.common.plain import listed, one_line

ROWS_PER_NAME_MAX = 3
STATES_MAX = 10
_OFFER_COLUMNS = (
    Column("IMAGE", lambda r: r.reference, keep=True),
    Column("FROM", lambda r: r.origin),
    Column("VERSION", lambda r: str(r.version), right=True),
    Column("FOR SITES", lambda r: r.sites),
    Column("READY", lambda r: f"{[*r.states.values()].count(r.READY)} of {len(r.states)}", right=True),
)


def offer(
    cli: PlainCli,
    reference: Annotated[str, "The image. NAME@VERSION does not follow new versions."],
    for_sites: Annotated[str, "all, NAME,NAME or tag:TAG. Default: the sites of the present offer."] = "",
    undo: Annotated[bool, "Withdraw the offer. Copies stay while they are in use."] = False,
) -> None:
    """Keep a copy of an image in other autonomous sites, also in those that join later."""
    if undo and for_sites:
        raise InputError("--undo applies to all sites", hint="--for-sites alone names the sites that remain")
    if undo:
        name = reference.partition("@")[0]
        with working(f"withdrawing {name}") as tell:
            cli.call(requests.RemoveOffer(name), on_event=tell)
        print(f"withdrew {name}; each site deletes its copy once nothing uses it")
    else:
        print(_add_offer(cli.client, reference, for_sites))


def _add_offer(agent: Client, reference: str, sites: str = "") -> str:
    with working(f"offering {reference}") as tell:
        row = agent.call(requests.AddOffer(reference, sites), on_event=tell)
    return f"offered {reference} (version {row.version}) to {row.sites}; luc image offers shows the progress"


def offers(cli: Cli) -> None:
    """List the images on offer, and the sites that still lack them."""
    rows = cli.call(requests.Offers())
    cli.show_rows(rows, _OFFER_COLUMNS, empty="no offer; luc image offer NAME --for-sites all makes one")
    for row in rows:
        if row.outdated:
            say(f"{row.reference} has changed since: luc image offer {row.reference} updates the offer")
        states = sorted({*row.states.values()} - {row.READY}, key=lambda it: (it.endswith("%"), it))
        for state in states[:STATES_MAX]:
            sites = listed(site for site in row.states if row.states[site] == state)
            say(f"{row.reference} in {sites}: {state}")
        if states[STATES_MAX:]:
            say(f"{row.reference}: --format json has the states of all sites")


def update_offer(agent: Client | None, image: str) -> None:
    """Offer an image's new version. Only a command can, because other sites need an admin's signature."""
    if agent is None:
        return
    try:
        rows = agent.call(requests.Offers(image, local=True))
    except LucError:  # the caller is an owner, or the agent is of an earlier release
        return
    for reference in (row.reference for row in rows if row.outdated):
        try:
            say(_add_offer(agent, reference))
        except LucError as error:
            say(one_line(f"warning: other sites keep the previous {image}: {error.in_full}"))
            say(f"luc image offer {reference} updates them")


def without_namesakes(rows: list[ImageRow]) -> list[ImageRow]:
    """One row, the newest, for an image name that many other sites have."""
    by_name, shown = defaultdict[str, list[ImageRow]](list), []
    for row in rows:
        by_name[row.name.partition("/")[2]].append(row)
    for namesakes in by_name.values():
        if len(namesakes) > ROWS_PER_NAME_MAX:
            newest = max(namesakes, key=lambda row: row.time_s)
            shown.append(replace(newest, name=f"{newest.name} (+{len(namesakes) - 1} sites)"))
        else:
            shown += namesakes
    return sorted(shown, key=lambda row: row.name)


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
        confirm(f"remove {listed(copies.values(), 10)} with all versions?", yes)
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
