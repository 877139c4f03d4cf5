#!/bin/sh
# Runs the server of the code interpreter, and starts it again when it ends. The code that it runs may
# kill it, for example together with all other processes of Python.
while :; do
  python3 -I "$(dirname "$0")/interpreter.py"
  sleep 1
done
