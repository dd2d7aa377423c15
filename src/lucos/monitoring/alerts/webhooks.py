"""The payloads of webhooks. The path of the URL tells Discord and Microsoft Teams from other services."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple
from urllib.parse import urlsplit

import msgspec

import lucos
from lucos.api.alerts import AlertRow
from lucos.monitoring.alerts import wording
from lucos.monitoring.alerts.receivers import Receiver

DISCORD_CHARACTERS_MAX = 2000
TEAMS_BYTES_MAX = 24_000
"""Teams allows 28 KB, including what the workflow adds."""
_DISCORD = re.compile(r"/api(/v\d+)?/webhooks/\d{17,20}/[\w-]+/?\Z")
_TEAMS = re.compile(r"/workflows/[^/]+/triggers/[^/]+/paths/invoke/?\Z")
_LONGEST_HOST_NAME = "h" * 64


class Post(NamedTuple):
    """`target` is the path with the query. `fits`: whether the service accepts a body of this size."""

    target: str
    user_agent: str
    body: bytes
    fits: bool


def post_for(url: str, node: str, rows: Sequence[AlertRow]) -> Post:
    parts, text = urlsplit(url), wording.for_chat(rows, node)
    path, query, user_agent, fits = parts.path or "/", parts.query, f"luc/{lucos.__version__}", True
    fields = {"text": text, "sender": node, "alerts": rows}
    if _DISCORD.search(path):
        # Without `wait`, Discord also confirms a message that it has not saved.
        query = "&".join([*(it for it in query.split("&") if it and not it.startswith("wait=")), "wait=true"])
        user_agent = f"DiscordBot (luc, {lucos.__version__})"
        body = msgspec.json.encode({"content": text, "allowed_mentions": {"parse": []}})
        fits = len(text.encode("utf-16-le")) <= 2 * DISCORD_CHARACTERS_MAX
    elif _TEAMS.search(path):
        # Other Power Automate flows have such URLs too, and read the usual fields.
        body = msgspec.json.encode(
            {**fields, "type": "message", "attachments": [_adaptive_card(text.strip("`\n"))]}
        )
        fits = max(len(body), len(body.decode().encode("utf-16-le"))) <= TEAMS_BYTES_MAX
    else:
        body = msgspec.json.encode(fields)
    return Post(f"{path}?{query}" if query else path, user_agent, body, fits)


def batch_size(receiver: Receiver, rows: Sequence[AlertRow]) -> int:
    """How many of the first rows fit into one message, whichever host sends it."""
    size = len(rows)
    while size > 1 and not (receiver.mail or post_for(receiver.secret, _LONGEST_HOST_NAME, rows[:size]).fits):
        size -= 1
    return size


def _adaptive_card(text: str) -> dict[str, object]:
    """An Adaptive Card. A TextRun renders no Markdown, but would expand {{DATE(...)}}."""
    blocks = [
        {
            "type": "RichTextBlock",
            "spacing": "none" if line.startswith(" ") else "medium",
            "inlines": [{"type": "TextRun", "text": re.sub(r"\{(?=\{)", "{ ", line.strip())}],
        }
        for line in text.splitlines()
        if line
    ]
    return {
        "contentType": "application/vnd.microsoft.card.adaptive",
        "content": {
            "$schema": "http://adaptivecards.io/schemas/adaptive-card.json",
            "type": "AdaptiveCard",
            "version": "1.2",
            "body": blocks,
        },
    }
