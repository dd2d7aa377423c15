"""A publisher with a throwaway key, who runs `make repository`."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from support.stock_debian import ROOT, run

KEY = "packages@example.org"


class Publisher:
    def __init__(self, keyring: str) -> None:
        self._variables = os.environ | {"GNUPGHOME": keyring, "MAKEFLAGS": ""}

    def run(self, *command: object) -> str:
        return run(*command, env=self._variables, cwd=ROOT)

    def add_key(self, name: str) -> None:
        self.run("gpg", "--batch", "--passphrase=", "--quick-generate-key", name, "ed25519", "sign", "never")

    def publish(self, package: Path, folder: Path, *more: str) -> str:
        return self.run("make", "repository", f"KEY={KEY}", f"PACKAGE={package}", f"FOLDER={folder}", *more)


@contextmanager
def new_publisher() -> Iterator[Publisher]:
    with TemporaryDirectory() as keyring:  # pytest's paths are too long for gpg's sockets
        publisher = Publisher(keyring)
        try:
            publisher.add_key(KEY)
            yield publisher
        finally:
            publisher.run("gpgconf", "--kill", "gpg-agent")


def flip_bit(path: Path) -> None:
    """Changes a time in a package's header, so that only a hash can tell."""
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, 30)[0] ^ 1]), 30)
