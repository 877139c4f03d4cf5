#!/bin/sh
# Installs agent frameworks and the SDKs of E2B's code interpreter into a cache directory, if they are
# missing, and prints that directory. Needs `python3` with `venv`, and `npm`.
#
#   current       a virtual environment with the current SDKs, LangChain's sandbox tests and smolagents
#   agents        one with the OpenAI Agents SDK, which pins older SDKs
#   node_modules  the SDKs for JavaScript
set -eu
current="e2b==2.68.0 e2b-code-interpreter==2.11.15 langchain-e2b==0.0.6 langchain-tests==1.1.9 smolagents==1.26.0"
agents="openai-agents[e2b]==0.30.0 e2b==2.31.0 e2b-code-interpreter==2.8.1"
modules="e2b@2.52.0 @e2b/code-interpreter@2.8.0"

dir="${XDG_CACHE_HOME:-$HOME/.cache}/towline-e2b-frameworks"
mkdir -p "$dir"
exec 9>"$dir/lock"
flock 9

# environment NAME PACKAGES
environment() {
  [ "$(cat "$dir/$1.versions" 2>/dev/null)" != "$2" ] || return 0
  echo "installing $2" >&2
  python3 -m venv --clear "$dir/$1" >&2
  # shellcheck disable=SC2086
  "$dir/$1/bin/pip" install --quiet --disable-pip-version-check --no-compile $2 >&2
  echo "$2" >"$dir/$1.versions"
}

set -f
environment current "$current"
environment agents "$agents"
if [ "$(cat "$dir/modules.versions" 2>/dev/null)" != "$modules" ]; then
  echo '{"private": true, "type": "module"}' >"$dir/package.json"
  # shellcheck disable=SC2086
  npm install --prefix "$dir" --silent --no-audit --no-fund --ignore-scripts $modules >&2
  echo "$modules" >"$dir/modules.versions"
fi
echo "$dir"
