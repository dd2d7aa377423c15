#!/usr/bin/env bash
# Runs the tests whose markers match $1. Tests of processes and sockets run in parallel, then the lab's one by one.
# Both often wait. Tests that only compute, as simulations do, run beside them on the idle CPU time.
set -uo pipefail
cd "$(dirname "$0")/.."
exec </dev/null

COMPUTING=(tests/{environments,house/test_rules.py,invariants,model,networks,overlay,placement,plasma,resources,simulator})
PARALLEL=(.venv/bin/pytest -q -m "not lab and ($1)" --maxprocesses 8 --dist worksteal)

status=0
output=$(mktemp)
beside=''
trap '[ -z "$beside" ] || kill "$beside" 2>/dev/null; rm -f "$output"' EXIT
trap 'exit 130' INT # pytest handles Ctrl-C, so bash would start the next part

# The kernel shares the CPU between sessions first, then within each.
setsid bash -c '{ echo 10 >/proc/self/autogroup; } 2>/dev/null; exec nice -n 10 "$@"' _ \
    "${PARALLEL[@]}" -n auto "${COMPUTING[@]}" >"$output" 2>&1 &
beside=$!

printf 'test: without guests\n'
"${PARALLEL[@]}" -n $(($(nproc) + 1)) "${COMPUTING[@]/#/--ignore=}" || status=1

if [ "$(id -u)" = 0 ]; then
    printf 'test: with real guests\n'
    .venv/bin/pytest -q -m "lab and ($1)" || status=1
else
    printf 'test: left out: the lab tests, which start real guests on several hosts: they need root (sudo make test)\n'
fi

printf 'test: simulations and the solver\n'
{ echo 0 >"/proc/$beside/autogroup"; } 2>/dev/null
wait "$beside" || status=1
beside=''
cat "$output"
printf 'test: %d s\n' "$SECONDS"
exit "$status"
