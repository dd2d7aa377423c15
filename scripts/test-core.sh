#!/usr/bin/env bash
# Runs the compiled core under ASan and UBSan: the NBD tests, then libFuzzer for FUZZ_S seconds.
# The fuzzer saves a failing input as build/core/crash-*. `build/core/fuzzer FILE` repeats it.
set -euo pipefail
cd "$(dirname "$0")/.."

core=src/lucos/disks/nbd/core out=$PWD/build/core
sanitize='-g -fsanitize=address,undefined -fno-sanitize-recover=all -U_FORTIFY_SOURCE -Werror'
# shellcheck source=scripts/setup-system.sh
(. scripts/setup-system.sh && PACKAGES=(clang libclang-rt-dev) && main)
mkdir -p "$out/corpus"

LUC_CORE_DIR=$out CC=gcc CFLAGS=$sanitize .venv/bin/python $core/build.py
# nbdinfo hangs if it inherits ASan.
pytest='import os, sys, pytest; del os.environ["LD_PRELOAD"]; sys.exit(pytest.main())'
# Python itself leaks. The fuzzer checks the core for leaks.
LUC_CORE_DIR=$out LD_PRELOAD="$(gcc -print-file-name=libasan.so) libstdc++.so.6" ASAN_OPTIONS=detect_leaks=0 \
    PYTHONMALLOC=malloc .venv/bin/python -c "$pytest" -q --capture=sys tests/disks/nbd -k 'not python and not build' </dev/null

# shellcheck disable=SC2086
clang -O1 -Wall -Wextra $sanitize -fsanitize=fuzzer -DDETAILS_MAX=8 -I$core -o "$out/fuzzer" $core/*.c tests/fuzz/core_fuzzer.c
"$out/fuzzer" -max_total_time="${FUZZ_S:-60}" -timeout=120 -len_control=0 -verbosity=0 -print_final_stats=1 \
    -artifact_prefix="$out/" "$out/corpus"
