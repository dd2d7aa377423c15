#!/usr/bin/env bash
# Builds dist/luc_VERSION_amd64.deb: LUC OS with all Python packages that it needs, for Debian 12 and 13.
#
# The packages are installed once for each of their Pythons; what is the same for both is one file. The Python
# itself and libvirt's bindings are the system's.
set -euo pipefail
cd "$(dirname "$0")/.."

PYTHONS=(3.11 3.13)

vendor=src/lucos/web/static/vendor
[ -d $vendor ] || { echo "deb: error: the page's libraries are missing: install npm, and run make setup" >&2; exit 1; }

python=.venv/bin/python
version=$(scripts/package-version.sh)
target=dist/luc_${version}_amd64.deb
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
root=$work/root opt=$work/root/opt/luc

for release in "${PYTHONS[@]}"; do $python scripts/package_pins.py "$release" >"$work/$release.pins"; done
# They take a minute, and change seldom.
key=$(cat "$work"/*.pins "$0" | sha256sum | cut -c 1-12)
packages=build/packages-$key
if [ ! -d "$packages" ]; then
    printf 'deb: installing Python packages for Python %s\n' "${PYTHONS[*]}"
    draft=$work/packages
    platforms=(--platform manylinux2014_x86_64)
    for libc in 34 28 27 24 17; do platforms+=(--platform "manylinux_2_${libc}_x86_64"); done
    for release in "${PYTHONS[@]}"; do
        $python -m pip install -q --disable-pip-version-check --no-compile --no-deps -r "$work/$release.pins" \
            --target "$draft/python$release/site-packages" --only-binary=:all: --python-version "$release" \
            "${platforms[@]}" </dev/null
        rm -rf "$draft/python$release/site-packages/bin"
        echo /opt/luc/src >"$draft/python$release/site-packages/luc.pth"
    done
    find "$draft" -type d \( -name tests -o -name __pycache__ \) -prune -exec rm -rf {} +
    hardlink -q "$draft"
    rm -rf build/packages-*
    mkdir -p build
    mv "$draft" "$packages"
fi
mkdir -p "$opt"
cp -a "$packages" "$opt/lib"

mkdir -p "$opt/bin" "$opt/src" "$root/usr/bin"
tar -c -C src --exclude=__pycache__ --exclude='*.egg-info' --exclude='core-*.so' lucos | tar -x -C "$opt/src"
$python "$opt/src/lucos/disks/nbd/core/build.py"
sed -i "s/^__version__ = .*/__version__ = \"$version\"/" "$opt/src/lucos/__init__.py"
ln -s /usr/bin/python3 "$opt/bin/python"
printf 'home = /usr/bin\ninclude-system-site-packages = true\n' >"$opt/pyvenv.cfg"
printf '#!/opt/luc/bin/python\nfrom lucos.cli import main\n\nmain()\n' >"$opt/bin/luc"
chmod 755 "$opt/bin/luc"
ln -s /opt/luc/bin/luc "$root/usr/bin/luc"

install -Dm644 -t "$root/usr/lib/systemd/system" packaging/*.service
for way in reboot poweroff; do
    install -Dm644 -t "$root/usr/lib/systemd/system/$way.target.d" src/lucos/agent/units/luc-guests.conf
done
if [ -d packaging/apparmor ]; then
    install -Dm644 -t "$root/etc/apparmor.d/abstractions/libvirt-qemu.d" packaging/apparmor/*
fi
$python scripts/generate_man.py "$root/usr/share"
mkdir -p "$root/usr/share/luc"
tar -c -C integrations --exclude=__pycache__ . | tar -x -C "$root/usr/share/luc"
install -Dm644 LICENSE "$root/usr/share/doc/luc/copyright"
printf "\nThe web UI's libraries have their own licences, in /opt/luc/%s.\n" $vendor >>"$root/usr/share/doc/luc/copyright"
echo "So do the Python packages in /opt/luc/lib." >>"$root/usr/share/doc/luc/copyright"
cp -r docs "$root/usr/share/doc/luc"
gzip -9nc CHANGELOG.md >"$root/usr/share/doc/luc/changelog.gz"

mkdir "$root/DEBIAN"
cp packaging/debian/* "$root/DEBIAN"
sed -i "s/@VERSION@/$version/; s/@SIZE@/$(du -sk "$root" | cut -f 1)/" "$root/DEBIAN/control"
previous=$(sed -n 's/^PREVIOUS_RELEASE = "\(.*\)"$/\1/p' src/lucos/common/releases.py)
sed -i "s/@PREVIOUS@/${previous:?}/" "$root"/DEBIAN/{control,preinst}
(cd "$root" && find etc -type f 2>/dev/null | sed 's|^|/|') >"$root/DEBIAN/conffiles" || true
mkdir -p dist
rm -f dist/luc_*.deb
printf 'deb: packing\n'
dpkg-deb --root-owner-group -Zzstd -z3 --build "$root" "$target" >/dev/null
printf 'deb: %s (%s, %d s)\n' "$target" "$(du -h "$target" | cut -f 1)" "$SECONDS"
