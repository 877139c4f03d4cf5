#!/bin/sh
# Runs each make target in turn and prints the time that each took. A failed step does not stop the
# others, so that one run reports lint errors and test failures together.
#
#   tests/setup/steps.sh TARGET...
set -u
summary="" status=0 start=$(date +%s)
row() { printf '%-12s %3d:%02d' "$1" $(($2 / 60)) $(($2 % 60)); }
for target; do
  echo "== $target" >&2
  began=$(date +%s)
  result=""
  make --no-print-directory "$target" || { status=1 result="  FAILED"; }
  summary="$summary$(row "$target" $(($(date +%s) - began)))$result
"
done
printf '== minutes per step\n%s%s\n' "$summary" "$(row total $(($(date +%s) - start)))" >&2
exit "$status"
