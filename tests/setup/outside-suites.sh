#!/bin/sh
# Unpacks the test suite of git or coreutils from Debian's source package into a cache directory, if it
# is missing, and prints that directory. The suites test the installed programs, so only git's test
# helper is built.
#
#   tests/setup/outside-suites.sh git|coreutils
set -eu
setup=$(dirname "$0")
package=$1
# The local image serves only files that everybody can read.
umask 022
dir="${XDG_CACHE_HOME:-$HOME/.cache}/towline-outside-suites"
suite="$dir/$package"
mkdir -p "$dir"
exec 9>"$dir/lock"
flock 9
version=$(dpkg-query --show --showformat='${source:Upstream-Version}' "$package")
if [ "$(cat "$suite/installed" 2>/dev/null)" != "$version" ]; then
  echo "installing the test suite of $package" >&2
  rm -rf "$suite" "$dir/source"
  mkdir "$suite"
  archive=$("$setup/debian-source.sh" "$package" "$dir/source")
  tar --extract --file "$archive" --directory "$suite" --strip-components=1 --no-same-owner --no-same-permissions
  rm -rf "$dir/source"
  if [ "$package" = git ]; then
    set -- --silent --directory "$suite" CFLAGS=-O0 prefix=/usr \
      NO_CURL=1 NO_EXPAT=1 NO_GETTEXT=1 NO_OPENSSL=1 NO_PERL=1 NO_PYTHON=1 NO_TCLTK=1
    make "$@" --jobs "$(nproc)" t/helper/test-tool GIT-BUILD-OPTIONS >&2
    make --silent --directory "$suite/templates" >&2
    find "$suite" -name '*.[oa]' -not -path "$suite/t/t[0-9]*" -delete
  fi
  echo "$version" >"$suite/installed"
fi
echo "$suite"
