#!/usr/bin/env bash
# Runs the tests whose markers match $1. Tests of processes and sockets run in parallel, then the lab's one by one.
# Both often wait. Tests that only compute, as simulations do, run beside them on the idle CPU time.
set -uo pipefail
cd "$(dirname "$0")/.."
exec </dev/null

COMPUTING=(tests/{environments,house/test_rules.py,invariants,model,networks,overlay,placement,plasma,resources,simulator})
PYTEST=(.venv/bin/pytest -q)
[ ! -t 1 ] || PYTEST+=(--color=yes)
PARALLEL=("${PYTEST[@]}" -m "not lab and ($1)" --maxprocesses 8 --dist worksteal)

failed=0
logs=$(mktemp -d) || exit 1
beside=''
trap '[ -z "$beside" ] || kill "$beside" 2>/dev/null; rm -rf "$logs"' EXIT
trap 'exit 130' INT # pytest handles Ctrl-C, so bash would start the next part

# A failed run ends with its cause, not with the success of its last part. tests/conftest.py prints "failed:".
keep_failure() {
    local part=$1 status=$2 log=$3
    [ "$status" != 0 ] || return 0
    failed=1
    {
        grep -a -m 1 -A 10 ' failed:$' "$log"
        tail -n 6 "$log"
        printf 'test: FAILED: %s (exit status %d)\n' "$part" "$status"
    } >>"$logs/failures"
}
run_part() {
    printf 'test: %s\n' "$1"
    "${@:2}" 2>&1 | tee -i "$logs/part"
    keep_failure "$1" "${PIPESTATUS[0]}" "$logs/part"
}

# The kernel shares the CPU between sessions first, then within each.
setsid bash -c '{ echo 10 >/proc/self/autogroup; } 2>/dev/null; exec nice -n 10 "$@"' _ \
    "${PARALLEL[@]}" -n auto "${COMPUTING[@]}" >"$logs/computing" 2>&1 &
beside=$!

run_part 'without guests' "${PARALLEL[@]}" -n $(($(nproc) + 1)) "${COMPUTING[@]/#/--ignore=}"

if [ "$(id -u)" = 0 ]; then
    run_part 'with real guests' "${PYTEST[@]}" -m "lab and ($1)"
else
    printf 'test: left out: the lab tests, which start real guests on several hosts: they need root (sudo make test)\n'
fi

printf 'test: simulations and the solver\n'
{ echo 0 >"/proc/$beside/autogroup"; } 2>/dev/null
wait "$beside"
keep_failure 'simulations and the solver' $? "$logs/computing"
beside=''
cat "$logs/computing"
printf 'test: %d s\n' "$SECONDS"
[ "$failed" = 0 ] || cat "$logs/failures"
exit "$failed"
