#!/bin/sh
# Installs the OTLP receiver of `oteltest` into a cache directory, if it is missing, and prints that
# directory, which belongs on PYTHONPATH.
set -eu
version=0.49.0
dir="${XDG_CACHE_HOME:-$HOME/.cache}/towline-otlp-receiver/$version"
if [ ! -e "$dir/installed" ]; then
  echo "installing oteltest $version" >&2
  /usr/bin/python3 -m pip install --quiet --upgrade --root-user-action=ignore --target "$dir" "oteltest==$version" >&2
  touch "$dir/installed"
fi
echo "$dir"
