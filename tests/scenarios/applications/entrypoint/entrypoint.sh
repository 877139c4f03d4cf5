#!/bin/sh
set -e
mkdir -p /tmp/site
date >/tmp/site/started
exec "$@"
