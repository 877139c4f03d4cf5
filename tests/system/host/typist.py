#!/usr/bin/python3
"""Runs `tow` in a terminal, answers its prompts in order, and copies its output.

    typist.py PROMPT=ANSWER... -- ARGUMENT...

Exits with the status of `tow`, or with 99 if a prompt did not appear.
"""
import contextlib
import os
import pty
import signal
import sys

# A prompt without an answer would wait forever.
TIMEOUT = 600


def main() -> int:
    separator = sys.argv.index("--")
    answers = [pair.encode().split(b"=", 1) for pair in sys.argv[1:separator]]
    pid, terminal = pty.fork()
    if pid == 0:
        os.execvp("tow", ["tow", *sys.argv[separator + 1:]])
    signal.alarm(TIMEOUT)
    unanswered = b""
    # Reading fails when the last process closes the terminal.
    with contextlib.suppress(OSError):
        while output := os.read(terminal, 65536):
            os.write(1, output)
            unanswered += output
            if answers and answers[0][0] in unanswered:
                os.write(terminal, answers.pop(0)[1] + b"\n")
                unanswered = b""
    status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    return 99 if answers else status


sys.exit(main())
