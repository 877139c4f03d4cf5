#!/bin/sh
# Checks or builds crates for another platform, with zig as the C compiler and linker. It needs no
# SDK from Apple. Its tools and its output are in a cache of their own.
#
#   tests/setup/cross.sh clippy TARGET CARGO_ARGUMENT...
#   tests/setup/cross.sh build TARGET CARGO_ARGUMENT...
#   tests/setup/cross.sh has-library TARGET                succeeds unless rustup must download one
#   tests/setup/cross.sh directory TARGET                  prints where the profiles' directories are
set -eu
action=$1 target=$2
shift 2
cd "$(dirname "$0")/../.."
zig=0.15.2 zigbuild=0.24.1
cache=${XDG_CACHE_HOME:-$HOME/.cache}/towline-cross
export CARGO_TARGET_DIR="$cache/target" CARGO_INCREMENTAL=0
if [ "$action" = directory ]; then exec echo "$CARGO_TARGET_DIR/$target"; fi

version=$(rustc --version | cut -d' ' -f2)
library=$cache/rust-src-$version/lib/rustlib/src/rust/library
has_library() { [ -d "$(rustc --print target-libdir --target "$target")" ]; }
has_source() {
  [ -d "$library" ] ||
    micromamba create --dry-run --yes --prefix "$cache/rust-src-$version" --channel conda-forge --no-deps \
      "rust-src=$version" >/dev/null 2>&1
}
if [ "$action" = has-library ]; then
  has_library || has_source
  exit
fi

tools=$cache/zig-$zig-$zigbuild
if [ ! -e "$tools/installed" ]; then
  echo "installing zig $zig and cargo-zigbuild $zigbuild" >&2
  /usr/bin/python3 -m pip install --quiet --upgrade --root-user-action=ignore --target "$tools" \
    "ziglang==$zig" "cargo-zigbuild==$zigbuild"
  touch "$tools/installed"
fi
export PATH="$tools/bin:$PATH" CARGO_ZIGBUILD_ZIG_PATH="$tools/ziglang/zig"

# If conda-forge has its source, cargo builds a missing standard library, so that the suites also run
# where rustup cannot download one. That takes unstable options, which `rustup target add` avoids.
has_library || has_source || rustup target add "$target"
if ! has_library; then
  if [ ! -d "$library" ]; then
    echo "installing the source of Rust's standard library" >&2
    micromamba create --quiet --yes --prefix "$cache/rust-src-$version" --channel conda-forge --no-deps "rust-src=$version" >&2
  fi
  export RUSTC_BOOTSTRAP=1 __CARGO_TESTS_ONLY_SRC_ROOT="$library" CARGO_UNSTABLE_BUILD_STD=std,panic_abort
fi

# The linker gets a stub of each framework. Because a stub names its symbols, every symbol is bound to
# one library, and a symbol that is in none fails the link.
write_stubs() {
  list=packaging/apple-frameworks.txt
  sed -n 's/^\[\(.*\)\]$/\1/p' "$list" | while read -r framework; do
    symbols=$(sed -n "/^\[$framework\]$/,/^$/s/^[A-Za-z]/_&/p" "$list" | paste -s -d, -)
    mkdir -p "$1/$framework.framework"
    cat >"$1/$framework.framework/$framework.tbd" <<END
--- !tapi-tbd
tbd-version: 4
targets: [ x86_64-macos, arm64-macos ]
install-name: '/System/Library/Frameworks/$framework.framework/Versions/A/$framework'
exports:
  - targets: [ x86_64-macos, arm64-macos ]
    symbols: [ $symbols ]
...
END
  done
}
case $target in
  *-apple-darwin)
    write_stubs "$cache/frameworks"
    export MACOSX_DEPLOYMENT_TARGET=12.0
    flag=-Lframework=$cache/frameworks
    ;;
  # zig brings musl and its start files.
  *) flag=-Clink-self-contained=no ;;
esac
export CARGO_ENCODED_RUSTFLAGS="$flag"

case $action in
  clippy) exec cargo-zigbuild clippy --locked --target "$target" "$@" -- -D warnings ;;
  build)
    CARGO_ENCODED_RUSTFLAGS=$(printf '%s\037%s' "$flag" -Cstrip=symbols)
    exec cargo-zigbuild zigbuild --locked --target "$target" "$@"
    ;;
  *) echo "error: unknown action \`$action\`: use clippy, build, has-library or directory" >&2; exit 1 ;;
esac
