"""The catalogue of published images, which users name as `debian:13`."""

from __future__ import annotations

import msgspec

SOURCE_NAME = r"[A-Za-z0-9][A-Za-z0-9_.-]{0,59}:[A-Za-z0-9][A-Za-z0-9_.-]{0,59}"


class ImageSource(msgspec.Struct, frozen=True):
    """`checksums` is the https URL of a list such as SHA256SUMS, or the checksum itself."""

    name: str
    url: str
    checksums: str

    @property
    def image(self) -> str:
        return image_of(self.name)


def image_of(source: str) -> str:
    """The image that a source is stored as. Names with a dot are for the disks of VMs."""
    return source.lower().replace(":", "-").replace(".", "-")


def _published(name: str, folder: str, file: str, checksums: str) -> ImageSource:
    return ImageSource(name, f"https://{folder}/{file}", f"https://{folder}/{checksums}")


def _debian(version: str, suite: str) -> ImageSource:
    # The kernel of the variant genericcloud lacks the drivers for SATA and e1000e.
    folder = f"cloud.debian.org/images/cloud/{suite}/latest"
    return _published(f"debian:{version}", folder, f"debian-{version}-generic-amd64.qcow2", "SHA512SUMS")


def _ubuntu(version: str, suite: str) -> ImageSource:
    folder = f"cloud-images.ubuntu.com/releases/{suite}/release"
    file = f"ubuntu-{version}-server-cloudimg-amd64.img"
    return _published(f"ubuntu:{version}", folder, file, "SHA256SUMS")


def _alma(version: str) -> ImageSource:
    folder = f"repo.almalinux.org/almalinux/{version}/cloud/x86_64/images"
    file = f"AlmaLinux-{version}-GenericCloud-latest.x86_64.qcow2"
    return _published(f"almalinux:{version}", folder, file, "CHECKSUM")


def _rocky(version: str) -> ImageSource:
    folder = f"dl.rockylinux.org/pub/rocky/{version}/images/x86_64"
    file = f"Rocky-{version}-GenericCloud-Base.latest.x86_64.qcow2"
    return _published(f"rocky:{version}", folder, file, f"{file}.CHECKSUM")


BUILT_IN = {
    source.name: source
    for source in (
        _debian("13", "trixie"),
        _debian("12", "bookworm"),
        _ubuntu("26.04", "resolute"),
        _ubuntu("24.04", "noble"),
        *map(_alma, ("10", "9")),
        *map(_rocky, ("10", "9")),
    )
}


class ImageSources(msgspec.Struct, frozen=True):
    """The administrators' changes to the built-in catalogue. None hides a built-in source."""

    changes: dict[str, ImageSource | None] = {}

    @property
    def by_name(self) -> dict[str, ImageSource]:
        return {name: source for name, source in (BUILT_IN | self.changes).items() if source}

    def with_source(self, name: str, source: ImageSource | None) -> ImageSources:
        changes = self.changes | {name: source}
        return ImageSources({key: each for key, each in changes.items() if each != BUILT_IN.get(key)})
