"""Makes the commands that one autonomous site suggests work in any site."""

from __future__ import annotations

import re

_SENT = (
    "adopt|alert|apply|audit|backup|cdrom|checkpoint|clone|console|cp|deploy|device|disk|doctor|energy|events|"
    "exec|forward|give|host|image(?! offer )|import|info|job|keys|kill|lan|launch|load|metrics|migrate|"
    "near|network|operation|pause|plan|pool|power-saving|ps|reboot|release|rename|reset|resume|rm|"
    "rules show|run|screen|set|ssh|start|stop|suspend|template|top|trash|usage|ve|web"
)
_QUOTE_OR_COMMAND = re.compile(
    r"""(?<!\w)(?:'(?:\\.|[^'\\\n])*'|"(?:\\.|[^"\\\n])*")"""
    rf"|(?<![^\s(`])(luc )(?=(?:{_SENT})(?![\w-]))"
)


def at_site(text: str, site: str) -> str:
    """Add the site to the commands in a message. Quoted text is the user's, and stays unchanged."""
    return _QUOTE_OR_COMMAND.sub(lambda it: f"luc --site {site} " if site and it[1] else it[0], text)
