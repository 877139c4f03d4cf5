#!/bin/sh
# Runs a script of the web console's package.json, such as `lint` or `build`. The packages are
# installed in a cache directory if they are missing, and `node_modules` links to it.
set -eu
"$(dirname "$0")/packages.sh" node
cd "$(dirname "$0")/../../control-plane/console"
dir="${XDG_CACHE_HOME:-$HOME/.cache}/towline-console"
mkdir -p "$dir"
exec 9>"$dir/lock"
flock 9

# Linting is slow, so it is skipped while its inputs are those that last passed.
inputs=$(find . ../http/openapi.json \( -name node_modules -o -name dist -o -name schema.d.ts \) -prune \
  -o -type f -exec sha256sum {} + | LC_ALL=C sort | sha256sum)
if [ "$1" = lint ] && [ "$(cat "$dir/linted" 2>/dev/null)" = "$inputs" ]; then exit 0; fi

# A `node_modules` that the developer installed is used as it is.
if [ -L node_modules ] || [ ! -e node_modules ]; then
  if ! cmp -s package-lock.json "$dir/installed"; then
    echo "installing the console's packages" >&2
    rm -f "$dir/installed"
    cp package.json package-lock.json "$dir"
    (cd "$dir" && npm ci --loglevel=error --no-audit --no-fund --ignore-scripts >&2)
    cp package-lock.json "$dir/installed"
  fi
  ln -sfn "$dir/node_modules" node_modules
fi
npm run --silent "$1"
if [ "$1" = lint ]; then echo "$inputs" >"$dir/linted"; fi
