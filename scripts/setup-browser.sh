#!/usr/bin/env bash
# Installs the browser that `make test-page` drives.
set -euo pipefail
# shellcheck source=scripts/setup-system.sh
. "$(dirname "$0")/setup-system.sh"
PACKAGES=(chromium fonts-dejavu-core)
main
