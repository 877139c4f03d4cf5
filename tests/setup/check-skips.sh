#!/bin/sh
# Lists the skips in a nextest JUnit report, and fails if one is not on the committed list.
#
#   tests/setup/check-skips.sh REPORT
set -eu
report="$1"
here=$(dirname "$0")
[ -f "$report" ] || { echo "error: no test report at $report" >&2; exit 1; }
allowed=$(cat "$here/skips.txt"; [ "$(id -u)" = 0 ] || cat "$here/skips-without-root.txt")
allowed=$(printf '%s\n' "$allowed" | grep -vE '^(#|$)')

# One line per skip: the test's name, then its reason.
skips=$(awk '
  match($0, /<testcase name="[^"]*"/) { test = substr($0, RSTART + 16, RLENGTH - 17) }
  match($0, /SKIPPED: [^<]*/) { print test ": " substr($0, RSTART + 9, RLENGTH - 9) }
' "$report" | sort -u)
[ -z "$skips" ] || printf '%s\n' "$skips" | sed 's/^/SKIPPED /'

unlisted=$(printf '%s' "$skips" | grep -vF -e "$allowed" || true)
if [ -n "$unlisted" ]; then
  printf 'error: these skips are not in %s:\n%s\n' "$here/skips.txt" "$unlisted" >&2
  echo "hint: provide what the test needs, or add the skip to that list with a reason" >&2
  exit 1
fi
