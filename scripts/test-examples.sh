#!/usr/bin/env bash
# Runs the manual's worked examples on the package as pip installs it, outside the checkout.
set -euo pipefail
cd "$(dirname "$0")/.."

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
chmod 755 "$work"
mkdir "$work/source"
tar -c --exclude=__pycache__ --exclude='*.egg-info' --exclude=node_modules \
    src packaging/page packaging/wheel_build.py pyproject.toml README.md LICENSE | tar -x -C "$work/source"

.venv/bin/python -m venv --without-pip "$work/venv"
python=$work/venv/bin/python
.venv/bin/python -m pip --python "$python" install -q --disable-pip-version-check --no-deps "$work/source" </dev/null
rm -rf "$work/source"

# The libraries are those of .venv. Python reads no .pth file of a folder that it gets this way, so the checkout stays unseen.
libraries='import sysconfig; print(sysconfig.get_path("purelib"))'
.venv/bin/python -c "$libraries" >"$("$python" -c "$libraries")/libraries.pth"
[[ $("$python" -c 'import lucos; print(lucos.__file__)') == "$work"/* ]]

"$python" -m pytest -q "${@:-tests/examples}" </dev/null
