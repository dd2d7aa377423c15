#!/usr/bin/env bash
# Checks the format and the types of the page. With --write it formats the files.
set -euo pipefail
cd "$(dirname "$0")/../packaging/page"
[ -d node_modules ] || { echo "the page's tools are missing: install npm, and run make setup" >&2; exit 1; }

static=../../src/lucos/web/static
find $static -name vendor -prune -o \( -name '*.js' -o -name '*.css' \) -print0 |
    xargs -0 node_modules/.bin/prettier "${1:---check}" --print-width 110 --log-level warn --cache
mkdir -p build
(cd ../.. && .venv/bin/python scripts/generate_page_types.py) >build/luc.d.ts
node_modules/.bin/tsc
