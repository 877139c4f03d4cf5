#!/bin/sh
# Runs a command in a new network namespace that has only a loopback device. nextest starts every
# test this way (.config/nextest.toml), so a broken guard or a default such as docker.io reaches nothing.
#
# Creating the namespace needs root. Without root the command runs as it is, and the tests that try
# forbidden addresses skip themselves.
set -eu
[ "$(id -u)" = 0 ] || exec "$@"
exec unshare --net sh -c 'PATH="$PATH:/usr/sbin:/sbin" ip link set lo up && exec "$@"' offline "$@"
