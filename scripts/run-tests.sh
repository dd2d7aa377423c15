#!/usr/bin/env bash
# Runs all tests that this machine can run: first those that start no guests, in parallel, then the lab's one by one.
# The lab's leave half of the CPU idle. What only computes, as simulations do, takes what is left of it.
set -uo pipefail
cd "$(dirname "$0")/.."

PARALLEL=(-n auto --maxprocesses 8 --dist worksteal)
COMPUTING=(tests/{environments,house/test_rules.py,laws,model,networks,overlay,placement,plasma,resources,simulator})

status=0
told=$(mktemp)
beside=''
trap '[ -z "$beside" ] || kill "$beside" 2>/dev/null; rm -f "$told"' EXIT

printf 'test: tests without guests\n'
.venv/bin/pytest -q -m 'not lab' "${PARALLEL[@]}" "${COMPUTING[@]/#/--ignore=}" </dev/null || status=1

if [ "$(id -u)" = 0 ]; then
    # The kernel shares the CPU between sessions first, then within each.
    setsid bash -c '{ echo 19 >/proc/self/autogroup; } 2>/dev/null; exec nice -n 19 "$@"' _ \
        .venv/bin/pytest -q -m 'not lab' "${PARALLEL[@]}" "${COMPUTING[@]}" </dev/null >"$told" 2>&1 &
    beside=$!
    printf 'test: lab tests (real guests), and what only computes beside them\n'
    .venv/bin/pytest -q -m lab </dev/null || status=1
    .venv/bin/pytest -q tests/guests/test_real_fleets.py -k clones_get_routes </dev/null || status=1
    wait "$beside" || status=1
    beside=''
    printf 'test: beside them\n'
    cat "$told"
else
    printf 'test: what only computes\n'
    .venv/bin/pytest -q -m 'not lab' "${PARALLEL[@]}" "${COMPUTING[@]}" </dev/null || status=1
    printf 'test: left out: the lab tests, which start real guests on several hosts: they need root (sudo make test)\n'
fi
exit "$status"
