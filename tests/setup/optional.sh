#!/bin/sh
# Runs a script that installs from conda-forge. Without micromamba, its failure is no error and is not
# printed, because the gate lists the tests that it leaves out.
#
#   tests/setup/optional.sh SCRIPT [ARGUMENT...]
set -eu
if command -v micromamba >/dev/null; then exec "$@"; fi
"$@" 2>/dev/null || true
