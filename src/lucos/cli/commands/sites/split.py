"""`luc site split`."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from typing import Annotated

import typer

from lucos.api import requests
from lucos.api.answers import SplitPlan, SplitStatus
from lucos.api.client import Client
from lucos.cli.commands.hosts.keys import announce_ca_rotation, follow_change, print_client_steps
from lucos.cli.invocation import Cli
from lucos.cli.output.render import say
from lucos.common.errors import AlreadyExists, OperationFailed, Refused, Unreachable
from lucos.common.plain import counted, listed, one_line

POLL_S = 1.0
QUIET_S, REPEAT_S = 5.0, 30.0
NAMED_MAX = 20
STEPS = {
    "prepare": "making the site's keys",
    "copy": "copying images, checkpoints and replicas to their side",
    "voters": "moving the registry's voters out of the site",
    "lock": "locking the site's VEs",
    "hold": "stopping the site's agents; guests keep running",
    "verify": "copying the last changes",
    "committed": "committed; the site's hosts switch to their own registry",
    "done": "the site has its own registry",
    "aborted": "rolling back",
}
ENDED = ("done", "aborted")


def split(
    cli: Cli,
    site: Annotated[str, "A site that shares this host's registry."],
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Split, or wait for a split under way.")] = False,
    abort: Annotated[bool, "Roll back a split before its commit."] = False,
) -> None:
    """Make a site autonomous while its VMs run. Without --yes, show the plan."""
    client, site = cli.client, site.lower()
    status = client.call(requests.ShowSplit())
    if abort:
        client.call(requests.AbortSplit(site))
        cli.show(_follow(client, site), lambda: [f"{site} shares its registry as before"])
        return
    if plan := _plan(client, site, status):
        if plan.obstacles or not yes:
            cli.show(plan, lambda: [*map(one_line, _plan_lines(plan))])
            if plan.obstacles:
                why = f"{site} cannot be split yet: {counted(len(plan.obstacles), 'obstacle')}"
                raise Refused(why, hint="nothing has changed")
            return
        announce_ca_rotation(client)
        if text := client.call(requests.SplitSite(site)):
            say(text)
    elif not yes:
        cli.show(status, lambda: [*map(one_line, (STEPS[status.phase], *status.waiting))])
        return
    if (status := _follow(client, site)).phase == "aborted":
        why = f"the split of {site} was rolled back: {one_line(status.why)}"
        raise OperationFailed(why, hint=f"luc site split {site} --yes starts again")
    follow_change(client)
    print_client_steps(client)
    cli.show(status, lambda: [f"{site} is autonomous"])


def _plan(client: Client, site: str, last: SplitStatus) -> SplitPlan | None:
    """None if the site's split is under way or done."""
    if last.site == site and last.phase not in ENDED:
        return None
    try:
        return client.call(requests.PlanSplit(site))
    except AlreadyExists:
        if (last.site, last.phase) != (site, "done"):
            raise
        return None


def _plan_lines(plan: SplitPlan) -> Iterator[str]:
    for title, names in {
        f"hosts of {plan.site}": plan.hosts,
        "hosts that stay": plan.other_hosts,
        "VEs that move, with their checkpoints and trash": plan.ves,
        "data disks that move": plan.disks,
        "images that are copied": plan.images,
        "voters that leave this registry": plan.voters,
        "disks that get a replica on their own side": plan.replicas,
        f"owners who will need a quota in {plan.site}": plan.owners,
    }.items():
        if names:
            yield f"{title}: {listed(names, NAMED_MAX)}"
    for hosts in (plan.hosts, plan.other_hosts):
        if len(hosts) < 3:
            yield f"warning: a registry on only {listed(hosts)} does not survive the loss of its voter"
    yield "Guests keep running. The site's commands, failover and floating IPs pause while its hosts switch."
    yield "Afterwards VMs fail over only within their side, and each side has a new CA."
    yield "A VE's published ports then open only on the hosts of its side."
    for obstacle in plan.obstacles:
        yield f"blocked: {obstacle.text}"
        yield f"fix: {obstacle.fix}"
    if not plan.obstacles:
        yield f"luc site split {plan.site} --yes starts the split, which cannot be undone after its commit"


def _follow(client: Client, site: str) -> SplitStatus:
    """The hosts do the work, so an interruption of the command changes nothing."""
    phase, due_s = "", dict[str, float]()
    try:
        while True:
            try:
                status = client.call(requests.ShowSplit())
            except Unreachable as error:  # voters change
                status = SplitStatus(site, phase, (error.message,))
            if status.phase != phase:
                phase, due_s = status.phase, {}
                say(STEPS[phase])
            if phase in ENDED and not status.waiting:
                return status
            for text in status.waiting:
                words, now_s = re.sub(r"\b[\d.]+", "", text), time.monotonic()
                if now_s >= due_s.setdefault(words, now_s + QUIET_S):
                    due_s[words] = now_s + REPEAT_S
                    say(f"  {one_line(text)}")
            time.sleep(POLL_S)
    except KeyboardInterrupt:
        say(f"interrupted; the hosts continue. luc site split {site} shows the state, and --abort rolls back")
        raise
