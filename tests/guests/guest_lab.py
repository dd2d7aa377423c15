"""A lab with one VM at a time, called web."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from uuid import UUID

from lucos.api import requests
from lucos.api.answers import GuestRan
from lucos.api.client import Client
from lucos.lab.host import STORE, libvirt_uri
from lucos.lab.processes import run, wait_until
from lucos.lab.record import read_record
from lucos.storage.library import Library

BOOT_S = 900.0


class GuestLab:
    def __init__(self, name: str, folder: Path) -> None:
        self.name = self.ve = name
        self.file = folder / "web.luc"
        self._images: set[str] = set()
        self._runs = 0

    def attempt(self, *words: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "lucos.cli", *words]
        return subprocess.run(command, env=self.environment, capture_output=True, text=True, timeout=BOOT_S)

    def luc(self, *words: str) -> str:
        done = self.attempt(*words)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    @property
    def environment(self) -> dict[str, str]:
        return {**os.environ, "LUC_SOCKET": str(read_record(self.name).host("h1").agent_socket)}

    def image(self, file: Path) -> str:
        name = f"{self.name}-{file.stem}"
        if name not in self._images:
            self.luc("image", "import", str(file), "--name", name)
            self._images.add(name)
        return name

    def remove_images(self) -> None:
        with closing(Library(STORE.parent)) as images:
            found = [*images.catalogue.all()]
            blobs = {image.blob for image in found if image.name.startswith(f"{self.name}-")}
            for image in found:
                if image.about.get("volume", image.blob) in blobs:  # a seal names its volume's blob
                    images.catalogue.remove(image.name)

    def run(self, more: str = "", **fields: object) -> None:
        """Start a new VE. `fields` are those of its [[vm]], `more` has further tables."""
        self._runs += 1
        self.ve = f"{self.name}-{self._runs}"
        fields = {"memory_mib": 96, **fields}  # a copy of the mini image does not say that it is small
        vm = "".join(f"{field} = {json.dumps(value)}\n" for field, value in fields.items())
        self.file.write_text(f'[ve]\nname = "{self.ve}"\n[[vm]]\nname = "web"\n{vm}{more}')
        self.luc("run", str(self.file))

    def sh(self, line: str) -> str:
        """What a command prints in the guest, once that has booted."""
        client = Client(self.environment["LUC_SOCKET"])

        def answer(line: str) -> GuestRan:
            return client.call(requests.Exec(self.ve, line, BOOT_S), answer_timeout_s=BOOT_S)[0]

        wait_until(lambda: answer("true").code == 0, BOOT_S, "the guest's boot", poll_s=2.0)
        ran = answer(line)
        assert ran.code == 0, ran
        return ran.out.strip()

    def host_of(self, vm: str) -> str:
        return Client(self.environment["LUC_SOCKET"]).call(requests.Info(vm)).row.node

    @property
    def host(self) -> str:
        """The host of the VE's first VM. An imported VM is not called web."""
        return Client(self.environment["LUC_SOCKET"]).call(requests.Ps(self.ve))[0].node

    def move(self) -> None:
        self.luc("migrate", f"{self.ve}.web", "h2" if self.host == "h1" else "h1")

    def elsewhere(self, end: str, begin: str) -> None:
        """Stop and start, or suspend and resume, so that the VM goes on on the other host."""
        host = self.host
        self.luc(*end.split(), self.ve)
        self.luc("node", "drain", host, "--no-wait")
        try:
            self.luc(begin, self.ve)
        finally:
            self.luc("node", "undrain", host)
        assert self.host != host

    def console(self) -> str:
        logs = (
            host.root_dir / f"var/lib/luc/console/{self.ve}.web.log" for host in read_record(self.name).hosts
        )
        return "".join(log.read_text(errors="replace") for log in logs if log.exists())

    def virsh(self, command: str, *words: str, vm: str = "") -> str:
        vm = vm or f"{self.ve}.web"
        uri = libvirt_uri(read_record(self.name).host(self.host_of(vm)))
        return run(["virsh", "-q", "-c", uri, command, vm, *words])

    def generation_id(self, vm: str = "") -> UUID:
        """From QEMU, as `luc info` shows it only after the host's next sample."""
        return UUID(self.virsh("qemu-monitor-command", "--hmp", "info vm-generation-id", vm=vm).strip())
