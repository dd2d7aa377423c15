#!/usr/bin/env bash
# Prints the version of the package, such as 0.1.0+20261227.071431.0.gfbb5019a: the time of the commit in UTC,
# how many commits before it have the same second, and its name.
#
# A count of all commits would not do, as a shallow clone and an archive lack the history.
set -euo pipefail
cd "$(dirname "$0")/.."

archived='$Format:%ct %H$'  # git archive fills this in
stamp() { date -u -d "@$1" +%Y%m%d.%H%M%S; }
changed_s() { find src/lucos packaging -type f -not -name '*.pyc' -printf '%Ts\n' | sort -n | tail -n 1; }

base=$(sed -n 's/^__version__ = "\(.*\)"$/\1/p' src/lucos/__init__.py)
if [ -e .git ] && head=$(git log -1 --format='%ct %H' 2>/dev/null); then
    read -r time_s commit <<<"$head"
    same=$(($(git rev-list --count --since="$time_s" HEAD) - 1))
    version=$(stamp "$time_s").$same.g${commit:0:8}
    [ -z "$(git status --porcelain -- src packaging)" ] || version+=.local$(stamp "$(changed_s)")
elif [[ $archived != \$* ]]; then
    read -r time_s commit <<<"$archived"
    version=$(stamp "$time_s").0.g${commit:0:8}
else
    version=$(stamp "$(changed_s)").0.local
fi
printf '%s+%s\n' "$base" "$version"
