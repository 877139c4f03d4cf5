#!/bin/sh
# Installs E2B's SDKs into a cache directory, if they are missing, and prints that directory. Each
# argument names a folder in it: a virtual environment, or one with `node_modules`. The default is all
# that the scenarios use. Needs `python3` with `venv`, and `npm`.
set -eu
python=e2b==2.68.0
# The OpenAI Agents SDK pins this version, which has other routes and checks the form of the key.
python_old=e2b==2.31.0
javascript=e2b@2.52.0

dir="${XDG_CACHE_HOME:-$HOME/.cache}/towline-e2b-sdks"
mkdir -p "$dir"
exec 9>"$dir/lock"
flock 9
[ $# -gt 0 ] || set -- python python-old javascript
for name; do
  case "$name" in
  python) packages=$python ;;
  python-old) packages=$python_old ;;
  javascript) packages=$javascript ;;
  # These two run E2B's own tests.
  python-suite) packages="$python pytest==9.2.0 pytest-asyncio==1.5.0 pytest-timeout==2.4.0" ;;
  javascript-suite) packages="$javascript vitest@4.1.10" ;;
  *) echo "unknown SDK: $name" >&2 && exit 2 ;;
  esac
  [ "$(cat "$dir/$name/packages" 2>/dev/null)" != "$packages" ] || continue
  echo "installing $packages" >&2
  # shellcheck disable=SC2086 # The list is split into its packages.
  case "$name" in
  javascript*)
    mkdir -p "$dir/$name"
    echo '{"private": true, "type": "module"}' >"$dir/$name/package.json"
    npm install --prefix "$dir/$name" --silent --no-audit --no-fund --ignore-scripts $packages >&2
    ;;
  *)
    python3 -m venv --clear "$dir/$name" >&2
    "$dir/$name/bin/pip" install --quiet --disable-pip-version-check $packages >&2
    ;;
  esac
  echo "$packages" >"$dir/$name/packages"
done
echo "$dir"
