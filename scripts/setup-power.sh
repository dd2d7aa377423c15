#!/usr/bin/env bash
# Installs the BMC emulators that `make test SUITE=power` runs, without their services.
set -euo pipefail
# shellcheck source=scripts/setup-system.sh
. "$(dirname "$0")/setup-system.sh"
PACKAGES=(freeipmi-tools openipmi ethtool)
SERVICES=(openipmi)
main
cd "$(dirname "$0")/.."
.venv/bin/python -m venv build/sushy
build/sushy/bin/pip install -q --disable-pip-version-check sushy-tools==2.2.0 </dev/null
