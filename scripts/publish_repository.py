"""Adds a package to a signed apt repository, a folder for any web server: `make repository`.

Clients may read meanwhile. InRelease is replaced last, and names the index by its hash. The previous index
and its packages stay until the next version is published.
"""

from __future__ import annotations

import argparse
import fcntl
import hashlib
import os
import re
import subprocess
import sys
from email import message_from_string
from email.message import Message
from functools import cmp_to_key
from pathlib import Path
from tempfile import TemporaryDirectory

# Not "stable": APT::Default-Release would override NotAutomatic.
SUITE = "luc"
IN_RELEASE = Path(f"dists/{SUITE}/InRelease")
INDEX = Path("main/binary-amd64/Packages")
BY_HASH = IN_RELEASE.parent / INDEX.parent / "by-hash/SHA256"
POOL = Path("pool/luc")
RELEASE_FIELDS = {
    "Origin": "LUC OS",
    "Label": "LUC OS",
    "Suite": SUITE,
    "Codename": SUITE,
    "Components": "main",
    "Architectures": "amd64",
    "Acquire-By-Hash": "yes",
    # apt upgrade and unattended-upgrades would upgrade hosts at once, and without any check.
    "NotAutomatic": "yes",
}
FTPARCHIVE = ("apt-ftparchive", "--no-md5", "--no-sha1", "--no-sha512")


class PublishError(Exception):
    pass


def run(*command: str | Path, text: str = "") -> str:
    try:
        done = subprocess.run(command, input=text, capture_output=True, text=True, check=False)
    except FileNotFoundError:
        raise PublishError(f"{command[0]} is missing: apt install apt-utils gpg gpg-agent") from None
    if done.returncode:
        raise PublishError(f"{' '.join(map(str, command))} failed:\n{done.stderr.strip()}")
    return done.stdout


def sha256(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def fingerprint_of(key: str) -> str:
    """gpg also matches parts of names, and clients must get no other key than the signer's."""
    listing = run("gpg", "--with-colons", "--list-secret-keys", "--", key)
    found = re.findall(r"^sec:.*\nfpr:+(\w+):", listing, re.MULTILINE)
    if len(found) != 1:
        raise PublishError(f"{key} matches several keys. Set KEY to one of {', '.join(found)}")
    return found[0]


def check_unchanged(path: Path, expected: str) -> None:
    if sha256(path.read_bytes()) != expected:
        raise PublishError(f"{path} has changed since it was signed. Restore it, or publish to a new folder")


def read_index(folder: Path) -> str:
    """The published index. A new signature must not cover what somebody else has changed."""
    if not (folder / IN_RELEASE).exists():
        return ""
    release = run("gpg", "--output", "-", "--verify", folder / IN_RELEASE)
    digest = re.findall(rf"(\w{{64}}) +\d+ {INDEX}$", release, re.MULTILINE)[0]
    check_unchanged(folder / BY_HASH / digest, digest)
    return (folder / BY_HASH / digest).read_text()


def stanzas_of(index: str) -> list[Message]:
    return [message_from_string(f"{text}\n") for text in index.split("\n\n") if text]


def describe(package: Path) -> Message:
    if run("dpkg-deb", "--showformat=${Package} ${Architecture}", "--show", package) != "luc amd64":
        raise PublishError(f"{package} is not the package luc for amd64: make deb builds that")
    run("dpkg-deb", "--contents", package)
    (stanza,) = stanzas_of(run(*FTPARCHIVE, "packages", package))
    # S3 reads a + in a URL as a space.
    stanza.replace_header("Filename", f"{POOL}/luc_{stanza['Version'].replace('+', '_')}_amd64.deb")
    return stanza


def kept_versions(versions: list[str], keep: int) -> list[str]:
    """The newest builds, and the last build of the newest releases: a rolling upgrade skips no release."""

    def compare(one: str, other: str) -> int:
        return 1 if subprocess.call(["dpkg", "--compare-versions", one, "lt", other]) else -1

    ascending = sorted(versions, key=cmp_to_key(compare))
    last_builds = [*{version.partition("+")[0]: version for version in ascending}.values()]
    return [version for version in ascending if version in ascending[-keep:] + last_builds[-keep:]]


def sign_release(index: str, key: str) -> str:
    options = [f"-oAPT::FTPArchive::Release::{name}={value}" for name, value in RELEASE_FIELDS.items()]
    with TemporaryDirectory() as draft:
        write(draft / INDEX, index.encode())
        release = run(*FTPARCHIVE, *options, "release", draft)
    return run("gpg", "--local-user", key, "--digest-algo", "SHA512", "--clearsign", text=release)


def write(path: Path, data: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    with (draft := path.with_name(".draft")).open("wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
    draft.replace(path)
    subprocess.run(["sync", "--", path.parent], check=True)  # before an index names the file


def prune(folder: Path, *indexes: str) -> None:
    used = {folder / BY_HASH / sha256(index.encode()) for index in indexes}
    used |= {folder / stanza["Filename"] for index in indexes for stanza in stanzas_of(index)}
    for path in {*(folder / POOL).glob("luc_*.deb"), *(folder / BY_HASH).iterdir()} - used:
        path.unlink()


def publish(package: Path, folder: Path, key: str, keep: int) -> list[str]:
    """Returns the versions that the repository then offers."""
    added, previous = describe(package), read_index(folder)
    published = {stanza["Version"]: stanza for stanza in stanzas_of(previous)}
    for stanza in published.values():
        check_unchanged(folder / stanza["Filename"], stanza["SHA256"])
    stanzas = {added["Version"]: added} | published
    versions = kept_versions([*stanzas], keep)
    if added["Version"] not in versions:
        raise PublishError(f"{added['Version']} is older than the versions that are kept: raise KEEP")
    index = "".join(stanzas[version].as_string() for version in versions)
    release = sign_release(index, key)

    if added["Version"] in published:
        print(f"repository: {added['Version']} is already published, and keeps its file")
    else:
        write(folder / added["Filename"], package.read_bytes())
    write(folder / BY_HASH / sha256(index.encode()), index.encode())
    write(folder / IN_RELEASE.parent / INDEX, index.encode())
    write(folder / "luc.asc", run("gpg", "--armor", "--export", key).encode())
    write(folder / IN_RELEASE, release.encode())
    if index != previous:
        prune(folder, index, previous)
    return versions


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("package", type=Path)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--key", required=True, help="a secret key in gpg's keyring")
    parser.add_argument("--keep", type=int, required=True, help="how many builds and releases stay")
    asked = parser.parse_args()
    if asked.keep < 1:
        parser.error("KEEP must be at least 1")
    os.umask(0o022)  # the web server is another user
    if sys.stdin.isatty():  # for the passphrase
        os.environ.setdefault("GPG_TTY", os.ttyname(0))
    try:
        key = fingerprint_of(asked.key)
        asked.folder.mkdir(parents=True, exist_ok=True)
        fcntl.flock(os.open(asked.folder, os.O_RDONLY), fcntl.LOCK_EX)
        versions = publish(asked.package, asked.folder, key, asked.keep)
    except (PublishError, OSError) as error:
        sys.exit(f"repository: error: {error}")
    print(f"repository: {asked.folder} offers luc {', '.join(versions)}\nrepository: signed by {key}")


if __name__ == "__main__":
    main()
