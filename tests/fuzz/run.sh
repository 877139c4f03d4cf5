#!/bin/sh
# Runs each fuzz target for SECONDS, two at a time, starting from its checked-in corpus. An input that
# fails is saved in tests/fuzz/artifacts.
#
#   tests/fuzz/run.sh SECONDS [TARGET…]
set -eu
cd "$(dirname "$0")/../.."
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")/fuzz
cd tests/fuzz
seconds=$1
shift
targets=${*:-$(ls ../fuzz-targets/corpus)}
for name in $targets; do
  [ -d "../fuzz-targets/corpus/$name" ] || { echo "error: there is no fuzz target $name" >&2; exit 1; }
  mkdir -p "$target/corpus/$name" artifacts
done

# The product's lock file makes the fuzzer use the same versions of all crates.
cp ../../Cargo.lock .
triple=x86_64-unknown-linux-gnu
coverage="-Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=4 -Cllvm-args=-sanitizer-coverage-pc-table
  -Cllvm-args=-sanitizer-coverage-inline-8bit-counters -Cllvm-args=-sanitizer-coverage-trace-compares"
RUSTFLAGS=$(echo $coverage) cargo build --quiet --target "$triple" --target-dir "$target"

printf '%s\n' $targets | xargs -P 2 -I NAME sh -c '
  log="$1/NAME.log"
  FUZZ_TARGET=NAME "$1/$2/debug/towline-fuzz" "$1/corpus/NAME" ../fuzz-targets/corpus/NAME -artifact_prefix=artifacts/NAME- \
    -max_total_time="$3" -timeout=10 -rss_limit_mb=2048 -max_len=65536 >"$log" 2>&1 || { tail -n 40 "$log"; exit 1; }
  echo "NAME: $(tail -n 1 "$log")"' fuzz "$target" "$triple" "$seconds"
