#!/bin/sh
# Makes each target in turn, stops at the first failure, and prints the time that each took.
#
#   tests/setup/steps.sh TARGET...
set -u
summary="" status=0 start=$(date +%s)
row() { printf '%-12s %3d:%02d' "$1" $(($2 / 60)) $(($2 % 60)); }
for target; do
  echo "== $target" >&2
  began=$(date +%s)
  make --no-print-directory "$target" || status=$?
  summary="$summary$(row "$target" $(($(date +%s) - began)))
"
  [ "$status" = 0 ] || break
done
printf '== minutes per step\n%s%s\n' "$summary" "$(row total $(($(date +%s) - start)))" >&2
exit "$status"
