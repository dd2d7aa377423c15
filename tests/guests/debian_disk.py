"""Disks and a CD made of Debian's packages. Each is built once, as root, which takes some minutes."""

from __future__ import annotations

import fcntl
import subprocess
import tempfile
from collections.abc import Callable
from functools import partial, wraps
from hashlib import sha256
from inspect import getsource
from pathlib import Path

CACHE = Path("/var/cache/luc-lab/guests")
FAST_BOOT = "console=ttyS0 quiet mitigations=off norandmaps tsc=reliable no_timer_check cryptomgr.notests"


def _sh(work: Path, script: str) -> str:
    """Its mounts and processes end with it."""
    apart = ("unshare", "--mount-proc", "--pid", "--kill-child")
    return subprocess.check_output([*apart, "sh", "-ec", script], cwd=work, text=True, timeout=3600)


def cached(build: Callable[[Path, Callable[..., str]], None]) -> Callable[[], Path]:
    """`build` writes `made` in an empty folder. It runs again when its source or this module has changed."""

    @wraps(build)
    def made() -> Path:
        recipe = getsource(build) + Path(__file__).read_text()
        path = CACHE / f"{build.__name__}-{sha256(recipe.encode()).hexdigest()[:12]}"
        CACHE.mkdir(parents=True, exist_ok=True)
        with (CACHE / f"{build.__name__}.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # suites run side by side
            if not path.exists():
                with tempfile.TemporaryDirectory(dir=CACHE) as name:
                    work = Path(name)
                    work.chmod(0o755)
                    build(work, partial(_sh, work))
                    (work / "made").rename(path)
        return path

    return made


@cached
def tree(work: Path, sh: Callable[..., str]) -> None:
    """A small Debian with systemd and cloud-init. The cloud kernel would lack SATA and e1000e."""
    initramfs = work / "own/etc/initramfs-tools"
    (initramfs / "conf.d").mkdir(parents=True)
    (initramfs / "conf.d/small").write_text("MODULES=list\n")
    (initramfs / "modules").write_text("ahci\nsd_mod\nvirtio_pci\nvirtio_blk\nvirtio_scsi\next4\ncrc32c\n")
    (work / "own/etc/fstab").write_text("LABEL=root / ext4 defaults 0 1\n")
    sh("""mmdebstrap --variant=apt --essential-hook='cp -r own/etc "$1"' \
        --include=cloud-init,dbus,e2fsprogs,efibootmgr,iproute2,iputils-ping,kmod,linux-image-amd64 \
        --include=cloud-guest-utils,dnsmasq-base,keepalived \
        --include=netplan.io,openssh-server,qemu-guest-agent,systemd-resolved,systemd-sysv,tpm2-tools,udev \
        --customize-hook='chroot "$1" systemctl enable systemd-networkd' bookworm made""")


@cached
def bios_disk(work: Path, sh: Callable[..., str]) -> None:
    (work / "syslinux.cfg").write_text("DEFAULT vmlinuz initrd=initrd.img root=LABEL=root console=ttyS0\n")
    _partition(sh, "label: dos", "type=c, bootable")
    _unpack(sh, "syslinux-common")
    sh("""mcopy -i made@@1M syslinux.cfg ::
        syslinux --offset 1048576 --install made
        dd if=usr/lib/syslinux/mbr/mbr.bin of=made conv=notrunc""")


@cached
def uefi_disk(work: Path, sh: Callable[..., str]) -> None:
    """With the signed boot loaders where Debian's installer puts them, and none in EFI/BOOT."""
    (work / "grub.cfg").write_text("linux /vmlinuz root=LABEL=root console=ttyS0\ninitrd /initrd.img\nboot\n")
    _partition(sh, "label: gpt", "type=uefi")
    _unpack(sh, "shim-signed grub-efi-amd64-signed")
    sh("""mkdir -p EFI/debian
        cp usr/lib/shim/shimx64.efi.signed EFI/debian/shimx64.efi
        cp usr/lib/grub/x86_64-efi-signed/grubx64.efi.signed EFI/debian/grubx64.efi
        cp grub.cfg EFI/debian
        mcopy -s -i made@@1M EFI ::""")


@cached
def quick_disks(work: Path, sh: Callable[..., str]) -> None:
    """`bios` and `uefi`: these disks, starting only the guest agent. Emulated, systemd takes minutes."""
    (work / "init").write_text("""#!/busybox sh
        for module in /*.ko; do /busybox insmod $module; done
        /busybox mkdir -p /dev /proc /root
        /busybox mount -t proc proc /proc
        /busybox mount -t devtmpfs dev /dev
        until mount -t ext4 /dev/?da2 /root; do sleep 1; done
        cd /root
        for each in devtmpfs:dev proc:proc tmpfs:run sysfs:sys efivarfs:sys/firmware/efi/efivars; do
            mount -t ${each%:*} none ${each#*:}
        done
        export PATH=/usr/sbin:/usr/bin
        chroot . qemu-ga --path /dev/vport*p2 &
        exec <>$(echo /dev/vport*p1) >&0
        until [ "$order" = poweroff ]; do read -r order && echo ok || sleep 1; done
        poweroff -f""")
    (work / "syslinux.cfg").write_text(f"DEFAULT vmlinuz initrd=quick {FAST_BOOT}\n")
    (work / "grub.cfg").write_text(f"linux /vmlinuz {FAST_BOOT}\ninitrd /quick\nboot\n")
    sh(f"""modprobe -d {tree()} -S $(ls {tree()}/lib/modules) -aD crc32c_generic ext4 efivarfs virtio_pci \
            virtio_blk virtio_scsi virtio_console virtio_rng sd_mod sr_mod ahci |
            awk '$1 == "insmod" && !seen[$2]++ {{ print $2, 100 + NR ".ko" }}' | xargs -L 1 cp
        cp /bin/busybox .
        chmod +x init
        ls init busybox *.ko | cpio -o -H newc >quick
        mkdir made
        cp {bios_disk()} made/bios
        cp {uefi_disk()} made/uefi
        mcopy -o -i made/bios@@1M quick syslinux.cfg ::
        mcopy -i made/uefi@@1M quick ::
        mcopy -o -i made/uefi@@1M grub.cfg ::EFI/debian""")


@cached
def lean_disk(work: Path, sh: Callable[..., str]) -> None:
    """Debian with systemd, cloud-init and sshd, but without what only costs an emulated boot minutes."""
    (work / "syslinux.cfg").write_text(
        f"DEFAULT vmlinuz initrd=initrd.img root=/dev/vda2 rw fastboot {FAST_BOOT}\n"
    )
    (work / "lean.cfg").write_text(
        "cloud_init_modules: [growpart, resizefs, set_hostname, update_hostname, users-groups, ssh, "
        "scripts-user]\n"
        "datasource_list: [NoCloud]\n"
    )
    (work / "lean.conf").write_text(
        "[Service]\nExecStart=\nExecStart=udevadm trigger -c add -s virtio -s virtio-ports -s net -s block "
        "-s input\nExecStart=modprobe -a button evdev\n"
    )
    sh(f"""cp {bios_disk()} made
        mcopy -o -i made@@1M syslinux.cfg ::
        mkdir root && mount -o loop,offset={97 << 20} made root
        cp lean.cfg root/etc/cloud/cloud.cfg.d
        install -Dm644 -t root/etc/systemd/system/systemd-udev-trigger.service.d lean.conf
        chroot root systemctl -q --root / mask cloud-config cloud-final e2scrub_reap modprobe@.service \
            timers.target systemd-binfmt systemd-sysusers systemd-resolved systemd-journal-flush \
            systemd-update-utmp systemd-update-utmp-runlevel dev-hugepages.mount dev-mqueue.mount \
            sys-kernel-debug.mount sys-kernel-tracing.mount getty.target
        umount root""")


@cached
def installer_iso(work: Path, sh: Callable[..., str]) -> None:
    """Debian's installer, in text mode so that a test can read the screen."""
    _unpack(sh, "debian-installer-12-netboot-amd64 isolinux syslinux-common")
    sh("""mkdir cd
        from=usr/lib/debian-installer/images/12/amd64/text/debian-installer/amd64
        cp $from/linux $from/initrd.gz usr/lib/ISOLINUX/isolinux.bin cd
        cp usr/lib/syslinux/modules/bios/ldlinux.c32 cd
        echo 'DEFAULT linux initrd=initrd.gz fb=false nomodeset quiet' >cd/isolinux.cfg
        xorriso -as mkisofs -V INSTALLER -b isolinux.bin -no-emul-boot -boot-load-size 4 -boot-info-table \
            -o made cd""")


def _partition(sh: Callable[..., str], label: str, first: str) -> None:
    """A FAT partition with the kernel, and one with the rest."""
    sh(f"""truncate -s 1500M made
        printf '%s\\n' '{label}' 'start=1MiB, size=96MiB, {first}' 'size=1400MiB' | sfdisk -q made
        mformat -i made@@1M -T 196608 -h 64 -s 32 -H 2048 -c 32 ::
        mcopy -i made@@1M {tree()}/vmlinuz {tree()}/initrd.img ::
        mke2fs -qF -t ext4 -L root -E offset={97 << 20},nodiscard -d {tree()} made 1400M""")


def _unpack(sh: Callable[..., str], packages: str) -> None:
    sh(f"apt-get download -q {packages}; for each in *.deb; do dpkg -x $each .; done")
