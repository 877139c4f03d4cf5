#!/bin/sh
# Downloads Debian's source archive of Linux into a cache directory, if it is missing, and prints its path.
set -eu
dir="${XDG_CACHE_HOME:-$HOME/.cache}/towline-kernel-source"
mkdir -p "$dir"
exec 9>"$dir/lock"
flock 9
if [ ! -e "$dir/linux.tar.xz" ]; then
  echo "downloading the source of Linux" >&2
  rm -rf "$dir/source"
  archive=$("$(dirname "$0")/debian-source.sh" linux "$dir/source")
  mv "$archive" "$dir/linux.tar.xz"
  rm -rf "$dir/source"
fi
echo "$dir/linux.tar.xz"
