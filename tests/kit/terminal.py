"""Runs a command in a pseudoterminal and relays its output. Hangs up when stdin closes."""

import contextlib
import os
import pty
import select
import signal
import sys

pid, terminal = pty.fork()
if pid == 0:
    # Restore SIGHUP, which is ignored if the tests run under nohup.
    signal.signal(signal.SIGHUP, signal.SIG_DFL)
    os.execvp(sys.argv[1], sys.argv[1:])

# On Linux, the read fails once no process has the terminal open.
with contextlib.suppress(OSError):
    while sys.stdin not in select.select([sys.stdin, terminal], [], [])[0]:
        if not os.write(sys.stdout.fileno(), os.read(terminal, 4096)):
            break
sys.stdin.read()
os.close(terminal)
