"""The `luc` command. It talks to an agent's socket, and must start quickly.

Each module holds the commands of one concern and is imported only when one of them runs.
"""

from lucos.cli.main import main

__all__ = ["main"]
