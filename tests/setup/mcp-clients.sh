#!/bin/sh
# Installs the official MCP SDKs and the conformance suite into a cache directory, if they are
# missing, and prints that directory. The Python SDK ends up in its `venv`, and the TypeScript SDK
# and the conformance suite in its `node_modules`. Needs `python3` with `venv`, and `npm`.
set -eu
python_sdk=2.4.1
typescript_sdk=2.6.0
# The SDK's previous major version speaks the protocol with sessions, as most clients still do.
typescript_sdk_1=1.32.3
conformance=0.1.16

dir="${XDG_CACHE_HOME:-$HOME/.cache}/towline-mcp-clients"
mkdir -p "$dir"
exec 9>"$dir/lock"
flock 9
versions="$python_sdk $typescript_sdk $typescript_sdk_1 $conformance"
if [ "$(cat "$dir/versions" 2>/dev/null)" != "$versions" ]; then
  echo "installing the MCP SDKs and the conformance suite" >&2
  python3 -m venv --clear "$dir/venv" >&2
  "$dir/venv/bin/pip" install --quiet --disable-pip-version-check --no-compile "mcp==$python_sdk" >&2
  echo '{"private": true, "type": "module"}' >"$dir/package.json"
  npm install --prefix "$dir" --silent --no-audit --no-fund --ignore-scripts \
    "@modelcontextprotocol/client@$typescript_sdk" "@modelcontextprotocol/sdk@$typescript_sdk_1" \
    "@modelcontextprotocol/conformance@$conformance" >&2
  echo "$versions" >"$dir/versions"
fi
echo "$dir"
