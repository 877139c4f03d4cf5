#!/bin/sh
# Checks `make install` with a prefix that contains a space.
#
#   tests/system/install/prefix.sh BINARIES
set -eu
cd "$(dirname "$0")/../../.."
. tests/setup/assert.sh
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

step "make install"
make --silent --assume-old=release install FROM="$1" PREFIX="$work/my tools"
equal "$(ls "$work/my tools/bin" | xargs)" "tow towline-control-plane towline-guest-agent-static towline-node-agent towline-node-helper"
"$work/my tools/bin/tow" --version
grep -q "^ExecStart=\"$work/my tools/bin/towline-node-agent\" " "$work/my tools/lib/systemd/system/towline-node-agent.service"
echo "passed: make install"
