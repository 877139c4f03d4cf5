#!/bin/sh
# Builds Unison's own watcher, which Debian's package leaves out, from Debian's source if it is missing.
# Prints the folder that has the program.
set -eu
version=$(unison -version | sed -n 's/^unison version \([0-9]*\.[0-9]*\).*/\1/p')
dir="${XDG_CACHE_HOME:-$HOME/.cache}/towline-unison/$version"
if [ ! -e "$dir/unison-fsmonitor" ]; then
  echo "building unison-fsmonitor $version" >&2
  rm -rf "$dir/source"
  archive=$("$(dirname "$0")/../tests/setup/debian-source.sh" "unison-$version" "$dir/source")
  tar -x -f "$archive" -C "$dir/source" --strip-components=1
  make -s -C "$dir/source/src" UISTYLE=text unison-fsmonitor >"$dir/build.log" 2>&1 ||
    { cat "$dir/build.log" >&2; exit 1; }
  mv "$dir/source/src/unison-fsmonitor" "$dir/unison-fsmonitor"
  rm -rf "$dir/source"
fi
echo "$dir"
