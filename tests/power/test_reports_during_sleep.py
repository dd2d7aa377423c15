"""Commands that cover all hosts do not wait for a sleeping one."""

import asyncio

from lucos.actors import address
from lucos.agent.operations.access import events
from lucos.api import requests
from lucos.common.clock import unix_s
from lucos.control.event_log import EVENTS, Events
from lucos.model import Event
from lucos.model.events import EventKind
from support.cells.power_cluster import PowerCluster


def test_network_rules_are_not_pending_on_a_sleeping_host():
    async def story(power):
        await power.off("h3")
        assert (await power.call(requests.DenyNetwork("192.0.2.0/24"))).pending == ("h1", "h2")

    PowerCluster(3).run(story)


def test_sleeping_hosts_beyond_the_cursor_leave_no_gap_in_the_events(monkeypatch):
    monkeypatch.setattr(events, "PLACES_MAX", 0)

    async def story(power):
        runtime, log = power.agents["h1"].runtime, []
        ask = runtime.ask

        async def with_event_logs(to, *rest, **options):  # simulated hosts have none
            if to in (address("h1", EVENTS), address("h2", EVENTS)):
                return Events(0, tuple(log))
            return await ask(to, *rest, **options)

        async def read_since(since_s):
            log[:] = [Event(unix_s(), "h1", EventKind.WARNING, "h1", "news")]
            return await power.call(requests.ReadEvents(since_s=since_s))

        monkeypatch.setattr(runtime, "ask", with_event_logs)
        before_s = unix_s()
        await power.off("h3")
        await asyncio.sleep(2 * events.SKEW_S)
        page = await read_since(unix_s() - 1)
        assert (page.silent, page.missed) == (("h3",), ())
        page = await read_since(before_s)
        assert page.missed == ("h3",)  # its last events are unread
        assert not (await power.call(requests.ReadEvents(cursor=page.cursor))).missed

    PowerCluster(3).run(story)
