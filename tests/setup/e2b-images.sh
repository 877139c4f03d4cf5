#!/bin/sh
# Builds the images of packaging/e2b, unless they are cached, and prints the path of each archive.
#
#   tests/setup/e2b-images.sh IMAGE...     base or code-interpreter-v1
set -eu
for image in "$@"; do "$(dirname "$0")/../../packaging/e2b/build.sh" --archive "$image"; done
