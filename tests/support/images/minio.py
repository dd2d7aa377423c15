"""A real S3 server. It needs `minio` and `mc` in PATH: conda-forge's minio-server and minio-client."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from lucos.lab.processes import wait_until
from support.ports import free_port

OWNER = {"AWS_ACCESS_KEY_ID": "owner", "AWS_SECRET_ACCESS_KEY": "owner-secret"}
HOSTS = {"AWS_ACCESS_KEY_ID": "hosts", "AWS_SECRET_ACCESS_KEY": "hosts-secret"}
NO_DELETION = {
    "Version": "2012-10-17",
    "Statement": [
        {
            "Effect": "Allow",
            "Action": ["s3:ListBucket", "s3:GetObject", "s3:PutObject"],
            "Resource": ["arn:aws:s3:::backups", "arn:aws:s3:::backups/*"],
        }
    ],
}


class Minio:
    """`within` is what runs a command in the network that has the address `host`."""

    def __init__(self, folder: Path, host: str, within: Sequence[str]) -> None:
        self._place, self._within = f"{host}:{free_port()}", within
        self.data = folder / "data"
        self.address = f"s3://backups/luc?endpoint=http://{self._place}"
        self._environment = os.environ | {
            "HOME": str(folder),
            "MINIO_ROOT_USER": "owner",
            "MINIO_ROOT_PASSWORD": "owner-secret",
            "MINIO_UPDATE": "off",
            "MINIO_BROWSER": "off",
            "MC_HOST_test": f"http://owner:owner-secret@{self._place}",
        }

    def start(self) -> None:
        command = ["minio", "server", "--quiet", "--address", self._place, str(self.data)]
        self._process = subprocess.Popen([*self._within, *command], env=self._environment)
        wait_until(lambda: self.mc("mb", "-p", "test/backups", check=False) == 0, 120.0, "MinIO")

    def stop(self) -> None:
        with self._process:
            self._process.kill()

    def sent_bytes(self) -> int:
        """With the little that it writes to its own files."""
        return int(Path(f"/proc/{self._process.pid}/io").read_text().partition("wchar:")[2].split()[0])

    def mc(self, *words: str | Path, check: bool = True, data: bytes = b"") -> int:
        done = subprocess.run(
            [*self._within, "mc", *words], env=self._environment, input=data, check=check, capture_output=True
        )
        return done.returncode


@contextmanager
def running_minio(folder: Path, host: str = "127.0.0.1", within: Sequence[str] = ()) -> Iterator[Minio]:
    """With a bucket, from which `HOSTS` cannot delete."""
    server = Minio(folder, host, within)
    try:
        server.start()
        (folder / "policy").write_text(json.dumps(NO_DELETION))
        server.mc("admin", "policy", "create", "test", "append", folder / "policy")
        server.mc("admin", "user", "add", "test", *HOSTS.values())
        server.mc("admin", "policy", "attach", "test", "append", "--user", "hosts")
        yield server
    finally:
        server.stop()
