#!/bin/sh
# The offline part of run.sh: runs the three projects under WORK as a new user would.
#
#   tests/system/projects/check.sh FOLDER_OF_THE_BINARIES WORK
set -eu
work=$2
PATH="$1:$PATH"
export XDG_DATA_HOME="$work/data" XDG_CONFIG_HOME="$work/config" XDG_STATE_HOME="$work/state"
export XDG_RUNTIME_DIR="$work/run"
mkdir -m 700 "$XDG_RUNTIME_DIR"
server=

finish() {
  [ -z "$server" ] || kill "$server" 2>/dev/null || true
  tow down >/dev/null 2>&1 || true
  daemon=$(tow doctor 2>&1 | sed -n 's/.*daemon.*, pid \([0-9]*\),.*/\1/p')
  [ -z "$daemon" ] || kill "$daemon" || true
}
trap finish EXIT
fail() { echo "error: $*" >&2; exit 1; }

echo "== pytest in a virtualenv"
cd "$work/python"
(
  . .venv/bin/activate
  tow run --name python -- pytest -q
  [ "$(cat kernel.txt)" != "$(uname -r)" ] || fail "the tests ran on this machine's kernel"
  pip install --quiet --no-index --find-links "$work/wheels" six
  tow run -- python -c 'import six; print("installed later: six", six.__version__)'
)
tow rm python

echo "== an npm workspace with a dev server"
cd "$work/node"
tow run --name node -- npm run dev </dev/null &
server=$!
get() { curl --silent --fail --noproxy '*' --max-time 300 "http://localhost:5173/$1"; }
# Waits until a page contains a text.
await() {
  for _ in $(seq 900); do
    ! get "$1" | grep -q "$2" || return 0
    kill -0 "$server" || fail "the dev server exited"
    sleep 1
  done
  fail "/$1 does not contain \`$2\`"
}
await main.js packages/greeting/index.js
get "$(get main.js | grep -o 'node_modules/.vite/deps/ms[^"]*')" >/dev/null || fail "ms was not bundled"
echo 'export default "edited";' >packages/greeting/index.js
await "@fs$work/node/packages/greeting/index.js" edited
kill "$server"
wait "$server" || true
server=
tow rm node
[ -z "$(find . -name .vite)" ] || fail "the dev server's cache came back"

echo "== cargo test"
cd "$work/rust"
tow run --name rust -- cargo test
[ ! -e target ] || fail "the build directory came back"
tow rm rust
echo "== all three projects work"
