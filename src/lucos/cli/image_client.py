"""Sends image requests to this host's agent, or executes them in this process.

Root on a cluster host uses the cluster's image store. Other users, and anyone who sets `LUC_STATE`, use a
private store. After `luc login`, requests go to the remote cluster.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Self, TypeVar

import msgspec

from lucos.agent import admin
from lucos.api import requests
from lucos.api.answers import ImageVersion
from lucos.api.client import Client, OnEvent, find_login
from lucos.api.diskstream import IncomingDisk, export_image, import_image
from lucos.cli.options import CONFIG
from lucos.cli.output.render import say, working
from lucos.common.errors import EnvironmentMissing, LucError
from lucos.common.plain import one_line
from lucos.model.events import EventKind

if TYPE_CHECKING:
    from lucos.images.formats import DiskFile
    from lucos.images.formats.qemu import Progress
    from lucos.images.salvage import DiskExport
    from lucos.model import Event
    from lucos.storage.image_operations import ImageOperations
    from lucos.storage.library import Library

_PIECE_BYTES = 1024 * 1024

T = TypeVar("T")


class ImageClient:
    """Sends image requests to the agent.

    Executes them in this process outside a cluster, or if the agent is unreachable, or may lack
    access to the store.
    """

    def __init__(self) -> None:
        self._held = ExitStack()
        self._remote = "" if os.environ.get("LUC_STATE") else find_login()
        if Client.default_site or Client.default_owner:
            self._remote = Client().path
        self._in_cluster = os.path.exists(CONFIG) and not os.environ.get("LUC_STATE") and not self._remote
        if self._in_cluster and not os.access(CONFIG, os.R_OK):
            self._in_cluster = False
            say("these are images of your own; the cluster's need root: sudo luc image ...")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._held.close()

    def call(self, request: requests.Request[T], doing: str = "") -> T:
        with self._told(doing) as tell:
            return self._either(
                lambda agent: agent.call(request, on_event=tell),
                lambda: self._here(tell).answer(request),
            )

    def of_other_sites(self, request: requests.SiteImages) -> requests.SiteImageList:
        if not Client.default_site and (agent := self.agent_at("")):
            return agent.call(request)
        return requests.SiteImageList([], {})

    def agent_at(self, site: str) -> Client | None:
        """None if this process executes the requests."""
        path = self._remote or (self._agent and self._agent.path)
        return Client(path, site) if path else None

    def import_disks(
        self, request: requests.ImportImage, disks: Sequence[DiskFile], progress: Progress = lambda *_: None
    ) -> list[ImageVersion]:
        """Without `disks` it only checks the request."""
        request = msgspec.structs.replace(request, sizes_bytes=tuple(disk.size_bytes for disk in disks))

        def pieces(disk: DiskFile) -> Iterator[tuple[int, bytes]]:
            return ((index * _PIECE_BYTES, data) for index, data in disk.chunks(_PIECE_BYTES, progress))

        def here() -> list[ImageVersion]:
            operations = self._here(tell)
            operations.check_import(request)
            return operations.import_disks(request, disks, progress)

        # The check has already shown the warnings about a VM's disk, and the caller shows progress.
        with self._told(quiet=bool(disks)) as tell:
            return self._either(lambda agent: import_image(agent, request, map(pieces, disks), tell), here)

    @contextmanager
    def exported(
        self, request: requests.ExportImage
    ) -> Iterator[tuple[ImageVersion, IncomingDisk | DiskExport]]:
        def there(agent: Client) -> tuple[ImageVersion, IncomingDisk | DiskExport]:
            return held.enter_context(export_image(agent, request, tell))

        with ExitStack() as held:
            with self._told() as tell:
                found = self._either(there, lambda: self._here(tell).export_disk(request))
            yield found

    def library(self, reference: str) -> Library:
        """Open the image store directly, to serve a disk on this machine."""
        with self._told() as tell:
            self._here(tell).bring_up_to_date(reference)
        return self._operations.images

    @property
    def downloads_dir(self) -> Path:
        from lucos.storage.library import DOWNLOADS, default_state_dir

        return (admin.state_dir(CONFIG) if self._in_cluster else default_state_dir()) / DOWNLOADS

    def _either(self, there: Callable[[Client], T], here: Callable[[], T]) -> T:
        """Run `there` on an agent, or else `here` locally.

        A request that an agent may have started is never repeated locally.
        """
        if self._remote:
            return there(Client(self._remote))
        return there(self._agent) if self._agent else here()

    @contextmanager
    def _told(self, doing: str = "", *, quiet: bool = False) -> Iterator[OnEvent]:
        """Show events and warnings. In a cluster, a request may wait for a VM's disk to be stored."""
        with ExitStack() as held:
            shown = not quiet and (doing or self._in_cluster or self._remote)
            tell = held.enter_context(working(doing or "waiting for the image store")) if shown else None

            def on_progress(event: Event) -> None:
                if event.kind == EventKind.WARNING and not quiet:
                    say(one_line(event.text))
                elif tell:
                    tell(event)
                elif event.is_wait:
                    say(one_line(event.text))

            yield on_progress

    @cached_property
    def _agent(self) -> Client | None:
        if self._in_cluster and (socket := admin.images_socket(CONFIG)):
            with suppress(LucError):
                agent = Client(socket)
                agent.call(requests.Ping())
                return agent
        return None

    def _here(self, tell: OnEvent) -> ImageOperations:
        if self._remote:
            hint = "type it on a host; with LUC_STATE=FOLDER it takes images of your own"
            raise EnvironmentMissing(
                f"this command needs the store itself, which is at {Client.default_site or self._remote}",
                hint=hint,
            )
        self._operations.emit = tell
        return self._operations

    @cached_property
    def _operations(self) -> ImageOperations:
        from lucos.actors.process import login_name
        from lucos.images.stores import StoreFailed
        from lucos.storage.image_operations import ImageOperations
        from lucos.storage.library import Library, default_state_dir

        user = login_name(os.getpid(), os.geteuid())
        try:
            if self._in_cluster:
                operations = admin.open_images(CONFIG, user)
            else:
                operations = ImageOperations(Library(default_state_dir()), user)
        except StoreFailed as error:
            raise EnvironmentMissing(
                error.message, hint="LUC_STATE names another folder for images"
            ) from None
        return self._held.enter_context(closing(operations))
