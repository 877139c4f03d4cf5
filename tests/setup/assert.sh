# Sourced by tests that are shell scripts.

step() { printf '\n== %s\n' "$*"; }
fail() { echo "FAILED: $*" >&2; exit 1; }

# equal ACTUAL EXPECTED
equal() { [ "$1" = "$2" ] || fail "expected \`$2\`, got \`$1\`"; }

# eventually SECONDS COMMAND...: retries a command until it succeeds.
eventually() {
  deadline=$(($(date +%s) + $1))
  shift
  until "$@" >/dev/null 2>&1; do
    [ "$(date +%s)" -lt "$deadline" ] || "$@" || fail "timed out: $*"
    sleep 0.5
  done
}
