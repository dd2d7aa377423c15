#!/usr/bin/env bash
# Installs the programs that `make test SUITE=integrations` runs, without their services.
set -euo pipefail
# shellcheck source=scripts/setup-system.sh
. "$(dirname "$0")/setup-system.sh"
PACKAGES=(prometheus ansible-core ganglia-monitor chromium libnss3-tools)
SERVICES=(prometheus ganglia-monitor)
command -v npm >/dev/null || PACKAGES+=(npm)
main
npm install --prefix "$(dirname "$0")/../build/oidc" --silent --no-audit --no-fund --ignore-scripts oidc-provider@8.8.1
