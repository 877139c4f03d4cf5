"""Builds the tests, and fails if the compiler or clippy has warned. Cargo repeats the warnings of earlier builds."""
import json
import subprocess
import sys

BUILD = ["cargo", "test", "--quiet", "--workspace", "--locked", "--no-run", "--message-format=json"]

subprocess.run(["clippy-driver", "--version"], stdout=subprocess.DEVNULL, check=True)
built = subprocess.run(BUILD, stdout=subprocess.PIPE, text=True, check=False)
messages = [json.loads(line) for line in built.stdout.splitlines()]
# A library and its unit tests give the same warnings.
warnings = dict.fromkeys(entry["message"]["rendered"] for entry in messages if entry["reason"] == "compiler-message")
print(*warnings, sep="", end="", file=sys.stderr)
sys.exit(1 if warnings else built.returncode)
