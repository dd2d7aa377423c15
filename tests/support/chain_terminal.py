"""Runs `luc` in the head office of a simulated chain, whose shops have the tag shop."""

import io
import shlex
from contextlib import ExitStack, closing, contextmanager, redirect_stderr, redirect_stdout
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from lucos.api import requests
from lucos.api.client import Client
from lucos.cli.commands.sites import rollout
from lucos.cli.main import main
from lucos.control.context import Caller, Context, drop_event
from lucos.simulator import federation, runtime
from lucos.sites.shared.changes import publish
from lucos.sites.shared.tags import SITE_TAGS
from support.chain import Chain
from support.history.site_agents import SiteAgent, _SocketSelector


class Terminal(Chain):
    site = "hq"

    def luc(self, line, code=0):
        with redirect_stdout(text := io.StringIO()), redirect_stderr(text), pytest.raises(SystemExit) as end:
            main([*shlex.split(line), "--socket", str(self._folder / "unused.sock")])
        print("$ luc", line, "\n" + text.getvalue())
        assert (end.value.code or 0) == code
        return text.getvalue()

    def call(self, site, request):
        return self.run(self.agent(site).submit(request))

    def tag(self, sites, tags=("shop",)):
        context = Context(self.agent("hq"), Caller.local(0), drop_event)
        self.run(publish(context, "tags", lambda it: SITE_TAGS.edited(it, dict.fromkeys(sites, tags))))

    def states(self):
        return {it.site: it.state for it in self.call(self.site, requests.ShowRollout("till")).sites}


@contextmanager
def chain_terminal(shops, **options):
    with ExitStack() as stack:
        for change in (
            patch.object(runtime._Loop, "epoch_s", runtime.EPOCH_S),
            patch.object(runtime, "_Selector", _SocketSelector),
            patch.object(federation, "_SiteAgent", SiteAgent),
            patch("lucos.agent.api_server._peer", lambda _writer: Caller.local(0)),
            patch.object(Client, "call", lambda _, request, **__: chain.call(chain.site, request)),
            patch("time.time", lambda: runtime._Loop.epoch_s + (chain.now_s if chain else 0.0)),
        ):
            stack.enter_context(change)
        chain = None
        chain = stack.enter_context(closing(Terminal(shops, **options)))
        clock = SimpleNamespace(sleep=chain.wait, monotonic=lambda: chain.now_s)
        stack.enter_context(patch.object(rollout, "time", clock))
        chain.wait(45)
        chain.tag(chain.shops)
        yield chain
