# Run in a server's root. It then boots only systemd, its journal and sshd, several times faster than with udev.

mkdir -p /initrd/new
cd /initrd
cp /usr/bin/busybox .
echo '#!/busybox sh' >init
modprobe -S "$(ls /lib/modules)" -aD virtio_blk virtio_net virtio_rng crc32c_generic ext4 xfs |
    awk '$1 == "insmod" && !seen[$2]++ { print $2 }' |
    while read -r path; do
        module=$(basename "$path" .xz)
        xz -dc "$path" >"$module"
        echo "/busybox insmod /$module" >>init
    done
cat >>init <<'END'
/busybox mount -t devtmpfs dev /dev
/busybox mount -t ext4 /dev/vda /new
/busybox ip address add "$address" dev eth0
/busybox ip link set eth0 up
SYSTEMD_GENERATOR_PATH=/none exec /busybox switch_root /new /sbin/init --unit=lean.service
END
chmod +x init
find . | cpio --quiet -o -H newc >/initrd.img

rm -r /etc/systemd/system/*
find /lib/systemd/system -mindepth 1 -maxdepth 1 ! -name 'systemd-journald.*' ! -name luc-disks.service -exec rm -r {} +
echo '[Unit]' >/etc/systemd/system/sysinit.target
cat >/etc/systemd/system/lean.service <<'END'
[Unit]
DefaultDependencies=no
Wants=systemd-journald.service
[Service]
RuntimeDirectory=sshd
ExecStart=/usr/sbin/sshd -D -o UsePAM=no
END
passwd -qd root  # without PAM, sshd admits no key for a locked account

rm -rf /initrd /lib/modules /opt/luc/lib/python3.11 /root/*.deb /var/cache/apt /var/lib/apt /usr/bin/qemu-*
