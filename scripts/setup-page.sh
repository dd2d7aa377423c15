#!/usr/bin/env bash
# Puts the page's libraries, with their licences, into src/lucos/web/static/vendor.
# packaging/page/package-lock.json pins each by version and hash. Does nothing when they are there.
set -euo pipefail
cd "$(dirname "$0")/.."
# shellcheck source=scripts/setup-system.sh
. scripts/setup-system.sh

vendor=$PWD/src/lucos/web/static/vendor
wanted=$(cat packaging/page/package-lock.json scripts/setup-page.sh | sha256sum)
cd packaging/page
if [ -d "$vendor" ] && [ "$(cat node_modules/stamp 2>/dev/null)" = "$wanted" ]; then exit 0; fi

# Debian's npm brings hundreds of packages. Since Debian 13, nodejs has corepack, which fetches the pinned npm.
export COREPACK_HOME=$PWD/build/corepack
find_npm() {
    for npm in npm "corepack npm"; do
        if $npm --version >/dev/null 2>&1 </dev/null; then return; fi
    done
    return 1
}
for package in nodejs npm; do
    find_npm || (PACKAGES=("$package" ca-certificates) && main)
done
if ! find_npm; then
    say "the page is left out, as npm is missing: install that, and run make setup again"
    exit 0
fi
say "fetching the page's libraries"
quietly $npm ci --include=dev
cd node_modules

# take PACKAGE FOLDER FILE[:NEW_NAME]...
take() {
    local package=$1 folder=draft/$2 file
    mkdir -p "$folder"
    cp "$package"/LICENSE* "$folder"
    for file in "${@:3}"; do cp -r "$package/${file%:*}" "$folder/$(basename "${file#*:}")"; done
}
take preact preact dist/preact.mjs:preact.js hooks/dist/hooks.mjs:hooks.js
take htm htm dist/htm.mjs:htm.js
take uplot uplot dist/uPlot.esm.js:uplot.js dist/uPlot.min.css:uplot.css
take @xterm/xterm xterm lib/xterm.mjs:xterm.js css/xterm.css
take @xterm/addon-fit xterm-fit lib/addon-fit.mjs:addon-fit.js
take @novnc/novnc novnc core vendor AUTHORS docs/LICENSE.{MPL-2.0,BSD-2-Clause,BSD-3-Clause}
take fflate fflate esm/browser.js:fflate.js
# An import map would be an inline script, which the page's policy forbids.
sed -i 's|from"preact"|from"./preact.js"|' draft/preact/hooks.js

# tsc reads these in place of the libraries' code.
echo 'export * from "preact";' >draft/preact/preact.d.ts
echo 'export * from "preact/hooks";' >draft/preact/hooks.d.ts
echo 'export { default } from "htm";' >draft/htm/htm.d.ts
echo 'export { default } from "uplot";' >draft/uplot/uplot.d.ts
echo 'export * from "@xterm/xterm";' >draft/xterm/xterm.d.ts
echo 'export * from "@xterm/addon-fit";' >draft/xterm-fit/addon-fit.d.ts
echo 'export * from "fflate";' >draft/fflate/fflate.d.ts
echo 'declare const RFB: any; export default RFB;' >draft/novnc/core/rfb.d.ts

rm -rf "$vendor"
mv draft "$vendor"
printf '%s\n' "$wanted" >stamp
