#!/bin/sh
# Installs Towline @VERSION@, after verifying its archive with a checksum from this script.
set -eu
version=@VERSION@
checksums="
@ARCHIVES@
"

usage() {
  cat <<END
Usage: install.sh [--prefix DIRECTORY] [--from URL|DIRECTORY] [--client-only]

  --prefix       Install under this directory (default: ~/.local)
  --from         Take the archive from here (default: beside this script, or else
                 @URL@)
  --client-only  On x86-64 Linux, leave out the servers of the embedded cluster
END
}

fail() { printf 'error: %s\n' "$*" >&2; exit 1; }

find_platform() {
  case $(uname -s) in
    Linux) system=linux ;;
    Darwin) system=macos ;;
    MINGW* | MSYS* | CYGWIN*) fail "Towline does not run on Windows itself: run this script in WSL2" ;;
    *) fail "there is no build of Towline for $(uname -s), only for Linux and macOS" ;;
  esac
  case $(uname -m) in
    x86_64 | amd64) architecture=x86_64 ;;
    aarch64 | arm64) architecture=aarch64 ;;
    *) fail "there is no build of Towline for $(uname -m), only for x86-64 and arm64" ;;
  esac
  # Under Rosetta, uname reports x86_64.
  if [ "$system" = macos ] && [ "$(sysctl -n hw.optional.arm64 2>/dev/null)" = 1 ]; then architecture=aarch64; fi
  platform=$architecture-$system
}

# The servers need x86-64 Linux with glibc 2.34 or newer.
can_run_servers() {
  [ "$platform" = x86_64-linux ] || return 1
  minor=$(getconf GNU_LIBC_VERSION 2>/dev/null | sed -n 's/^glibc 2\.\([0-9]*\).*/\1/p')
  [ "${minor:-0}" -ge 34 ]
}

download() {
  case $from in
    *://*)
      if command -v curl >/dev/null; then
        curl --fail --location --retry 3 --connect-timeout 30 --speed-limit 1 --speed-time 60 \
          --progress-bar --output "$work/archive" --url "$from/$archive"
      elif command -v wget >/dev/null; then
        wget -T 60 -O "$work/archive" -- "$from/$archive"
      else
        fail "downloading needs curl or wget: install one, or download $archive and pass its directory to --from"
      fi
      ;;
    *) cat <"$from/$archive" >"$work/archive" ;;
  esac
}

digest() {
  if command -v sha256sum >/dev/null; then sha256sum; else shasum -a 256; fi | cut -c 1-64
}

# Everything is in a function, so that a download of this script that is cut short does nothing.
main() {
  prefix=$HOME/.local from='' is_client_only=false
  while [ $# -gt 0 ]; do
    case $1 in
      --prefix=* | --from=*) option=$1; shift; set -- "${option%%=*}" "${option#*=}" "$@"; continue ;;
      --prefix) [ -n "${2:-}" ] || fail "--prefix needs a directory"; prefix=$2; shift ;;
      --from) [ -n "${2:-}" ] || fail "--from needs a URL or a directory"; from=${2%/}; shift ;;
      --client-only) is_client_only=true ;;
      -h | --help) usage; exit ;;
      *) fail "unknown argument \`$1\`: --help lists the options" ;;
    esac
    shift
  done
  # A shell does not expand the tilde in `--prefix=~/tools`.
  case $prefix in /*) ;; \~/*) prefix=$HOME/${prefix#??} ;; *) prefix=$PWD/$prefix ;; esac

  find_platform
  if ! $is_client_only && can_run_servers; then
    archive=towline-$version-$platform.tar.xz
    command -v xz >/dev/null || fail "unpacking needs xz: install xz-utils, or pass --client-only"
  else
    archive=tow-$version-$platform.tar.gz
    [ ! -e "$prefix/bin/towline-node-agent" ] ||
      fail "$prefix/bin has Towline's servers, whose version must be that of tow: choose another --prefix"
  fi
  expected=$(echo "$checksums" | awk -v name="$archive" '$2 == name { print $1 }')
  [ -n "$expected" ] || fail "this release has no $archive"
  if [ -z "$from" ]; then
    if [ -e "$(dirname "$0")/$archive" ]; then from=$(dirname "$0"); else from=@URL@; fi
  fi

  # On the same file system, each file is replaced by a rename. A running program keeps its old file.
  { mkdir -p "$prefix" && work=$(mktemp -d "$prefix/.towline.XXXXXX"); } ||
    fail "cannot write to $prefix: choose another --prefix, or use sudo"
  trap 'rm -rf "$work"' EXIT
  trap 'exit 130' HUP INT TERM
  printf 'fetching %s\n' "$from/$archive" >&2
  download || fail "could not fetch $from/$archive: pass --from if it is elsewhere"
  actual=$(digest <"$work/archive")
  [ "$actual" = "$expected" ] ||
    fail "$archive has the SHA-256 digest $actual instead of $expected, so nothing was installed: download it again"

  umask 022
  mkdir "$work/files"
  tar -xf "$work/archive" -C "$work/files" --strip-components=1
  "$work/files/bin/tow" --version >/dev/null || fail "tow does not start on this machine, so nothing was installed"
  rm -f "$prefix"/share/towline/packages/towline-*
  (cd "$work/files" && find . -type f) | while read -r file; do
    mkdir -p "$prefix/${file%/*}"
    mv -f "$work/files/$file" "$prefix/$file"
  done

  printf 'installed tow %s in %s\n' "$version" "$prefix/bin"
  case :$PATH: in *:"$prefix/bin":*) ;; *) printf 'add that directory to your PATH\n' ;; esac
  case $archive in
    towline-*) echo "next: \`tow doctor\` names the packages that sandboxes need on this machine" ;;
    *) echo "next: \`tow up --host USER@MACHINE\` sets up a Linux machine for your sandboxes" ;;
  esac
}

main "$@"
