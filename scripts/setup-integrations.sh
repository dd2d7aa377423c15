#!/usr/bin/env bash
# Installs the programs that `make test-integrations` runs, without their services.
set -euo pipefail
# shellcheck source=scripts/setup-system.sh
. "$(dirname "$0")/setup-system.sh"
PACKAGES=(prometheus ansible-core ganglia-monitor)
SERVICES=(prometheus ganglia-monitor)
main
