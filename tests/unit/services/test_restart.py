"""A service restarts itself while the threads of C libraries still use their descriptors."""

import subprocess
import sys

PROGRAM = """
import os
import sys

from fluvial.services.lifecycle import _execute_again


def print_state(moment):
    print(moment, "open" if os.path.exists("/dev/fd/99") else "closed", flush=True)


if "IS_RESTARTED" in os.environ:
    print_state("after:")
else:
    os.environ["IS_RESTARTED"] = "yes"
    os.dup2(1, 99, inheritable=True)
    sys.addaudithook(lambda event, _: event == "os.exec" and print_state("before:"))
    _execute_again()
"""


def test_descriptors_are_closed_by_the_restart_and_not_before():
    assert subprocess.check_output([sys.executable, "-c", PROGRAM], text=True) == "before: open\nafter: closed\n"
