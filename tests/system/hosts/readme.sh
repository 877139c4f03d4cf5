#!/bin/sh
# Follows the README as the current user, with the `tow` on the PATH: a first run, a fork, a sleep and
# the removal. It deletes that user's embedded cluster, so run it only in a throwaway account.
set -eu
. "$(dirname "$0")/../../setup/assert.sh"
cd "$(mktemp -d)"
trap 'tow down --purge --yes' EXIT

step "the first run needs no root"
tow doctor
tow run --name first --cpus 1 --memory 512m -- sh -c 'id -un >user; echo memory >/dev/shm/mark' </dev/null
equal "$(cat user)" "$(id -un)"
# Under emulation the check is a note and not `ok`, because emulation is no security boundary.
tow doctor | grep 'microVM: a guest boots, is saved and is restored' || fail "the doctor did not restore a guest"

step "a fork and a sleep keep the memory"
equal "$(tow exec "$(tow fork)" -- cat /dev/shm/mark </dev/null)" memory
tow sleep first
equal "$(tow run -- cat /dev/shm/mark </dev/null)" memory
echo "passed"
