#!/bin/sh
# Lints the shell scripts, workflows, chart and Python code, and checks the types of the benchmarks and the test runner.
set -eu
ruff=0.17.8 mypy=2.5.0
tools="${XDG_CACHE_HOME:-$HOME/.cache}/towline-lint/$ruff-$mypy"
if [ ! -e "$tools/installed" ]; then
  echo "installing ruff $ruff and mypy $mypy" >&2
  /usr/bin/python3 -m pip install --quiet --upgrade --root-user-action=ignore --target "$tools" "ruff==$ruff" "mypy==$mypy"
  touch "$tools/installed"
fi
# SC2148 asks for an interpreter line, which sourced files do not have.
find . -name target -prune -o -name '*.sh' -exec shellcheck --severity=error --exclude=SC2148 .ci/run {} +
tests/setup/linter.sh actionlint
tests/setup/linter.sh helm lint --quiet --strict packaging/chart
tests/setup/linter.sh helm lint --quiet --strict packaging/chart --values tests/system/kubernetes/all-features.yaml --set monitoring.enabled=true
"$tools/bin/ruff" check --quiet --no-cache
for folder in $(find benches tests/runner -name '*.py' -exec dirname {} + | sort -u); do
  PYTHONPATH="$tools" /usr/bin/python3 -m mypy --no-error-summary --cache-dir "$tools/cache/$folder" --exclude /test_ --ignore-missing-imports "$folder"
done
