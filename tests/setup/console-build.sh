#!/bin/sh
# Runs a script of the web console's package.json, such as `lint` or `build`. The packages are
# installed in a cache directory if they are missing, and `node_modules` links to it.
set -eu
"$(dirname "$0")/packages.sh" node
cd "$(dirname "$0")/../../control-plane/console"

# A `node_modules` that the developer installed is used as it is.
if [ -L node_modules ] || [ ! -e node_modules ]; then
  dir="${XDG_CACHE_HOME:-$HOME/.cache}/towline-console"
  mkdir -p "$dir"
  exec 9>"$dir/lock"
  flock 9
  if ! cmp -s package-lock.json "$dir/installed"; then
    echo "installing the console's packages" >&2
    rm -f "$dir/installed"
    cp package.json package-lock.json "$dir"
    (cd "$dir" && npm ci --loglevel=error --no-audit --no-fund --ignore-scripts >&2)
    cp package-lock.json "$dir/installed"
  fi
  ln -sfn "$dir/node_modules" node_modules
fi
npm run --silent "$@"
