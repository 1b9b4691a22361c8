"""Ends the process if a worker has failed because a call, such as a user's Python function, does not return.

The call's thread cannot be stopped, and Python would wait for it for ever at the exit. The command line registers `schedule_exit`
as the listener for such failures.
"""

import os
import sys
import threading

from fluvial.base.diagnostics.running_code import describe_long_calls
from fluvial.cli.console import print_error
from fluvial.errors import FluvialError

# The time for the other services of the process to stop in order.
GRACE_SECONDS = 15.0
_SHOW_CURSOR = b"\x1b[?25h"


def schedule_exit(error: FluvialError) -> None:
    """After `GRACE_SECONDS`, print the error and exit with code 1, unless the hanging call has returned by then."""
    timer = threading.Timer(GRACE_SECONDS, _exit_if_hanging, [error])
    timer.daemon = True
    timer.start()


def _exit_if_hanging(error: FluvialError) -> None:
    if not describe_long_calls(GRACE_SECONDS):
        return
    try:
        print_error(error.message, error.hint)
        if sys.stderr.isatty():  # progress bars have hidden the cursor
            os.write(sys.stderr.fileno(), _SHOW_CURSOR)
    finally:
        os._exit(1)
