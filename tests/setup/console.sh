#!/bin/sh
# Installs Chromium, Playwright and an OpenID Connect provider, if they are missing, and prints a
# cache directory. Playwright ends up in its `python`, and `oidc-provider` in its `node_modules`.
set -eu
playwright=1.66.1
oidc_provider=9.17.0
axe_core=4.14.2

"$(dirname "$0")/packages.sh" console >&2
dir="${XDG_CACHE_HOME:-$HOME/.cache}/towline-console-tests"
mkdir -p "$dir"
exec 9>"$dir/lock"
flock 9
versions="$playwright $oidc_provider $axe_core"
if [ "$(cat "$dir/versions" 2>/dev/null)" != "$versions" ]; then
  echo "installing Playwright and oidc-provider" >&2
  rm -rf "$dir/python"
  /usr/bin/python3 -m pip install --quiet --root-user-action=ignore --no-compile \
    --target "$dir/python" "playwright==$playwright" >&2
  echo '{"private": true, "type": "module"}' >"$dir/package.json"
  npm install --prefix "$dir" --silent --no-audit --no-fund --ignore-scripts \
    "oidc-provider@$oidc_provider" "axe-core@$axe_core" >&2
  echo "$versions" >"$dir/versions"
fi
echo "$dir"
