#!/usr/bin/env bash
# Installs the browser that `make test SUITE=page` drives, and the packages in the arguments.
set -euo pipefail
# shellcheck source=scripts/setup-system.sh
. "$(dirname "$0")/setup-system.sh"
PACKAGES=(chromium fonts-dejavu-core "$@")
main
