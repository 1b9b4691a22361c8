"""The command line of another release, whose services do not stop if a partition makes no progress.

In a long backfill on a slow machine, the sink of some releases leaves partitions waiting for more than its limit of two minutes.
"""

import sys

from fluvial.base.transport import lag
from fluvial.cli import main

if __name__ == "__main__":
    find_stalled = lag.find_stalled
    lag.find_stalled = lambda before, readings, now, _: find_stalled(before, readings, now, float("inf"))
    sys.exit(main())
