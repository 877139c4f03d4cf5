#!/bin/sh
# Installs the MCP reference servers into a cache directory, if they are missing, and prints that
# directory. The git server ends up in its `python`, and the filesystem and everything servers in its
# `node_modules`. Needs `python3` with `venv`, and `npm`.
set -eu
git_server=2026.10.19
# The git server depends on GitPython, whose newer versions refuse the git of Debian 12 and 13.
git_python=3.1.62
node_servers=2026.8.31

dir="${XDG_CACHE_HOME:-$HOME/.cache}/towline-mcp-servers"
mkdir -p "$dir"
exec 9>"$dir/lock"
flock 9
versions="$git_server $git_python $node_servers"
if [ "$(cat "$dir/versions" 2>/dev/null)" != "$versions" ]; then
  echo "installing the MCP reference servers" >&2
  rm -rf "$dir/python"
  # The test image has Debian's interpreter, so the packages must be built for that one.
  /usr/bin/python3 -m venv --clear "$dir/venv" >&2
  "$dir/venv/bin/pip" install --quiet --disable-pip-version-check --target "$dir/python" \
    "mcp-server-git==$git_server" "gitpython==$git_python" >&2
  rm -rf "$dir/venv"
  echo '{"private": true}' >"$dir/package.json"
  npm install --prefix "$dir" --silent --no-audit --no-fund --ignore-scripts \
    "@modelcontextprotocol/server-filesystem@$node_servers" \
    "@modelcontextprotocol/server-everything@$node_servers" >&2
  echo "$versions" >"$dir/versions"
fi
echo "$dir"
