"""Select a different port for each server that tests start, including clusters that start at the same time."""

import atexit
from contextlib import ExitStack

from fluvial.operations.cluster.state import PortPicker

# Ports stay reserved until the tests end, because a server may start to listen long after its port was selected.
_RESERVATIONS = ExitStack()
atexit.register(_RESERVATIONS.close)
PORTS = PortPicker(held=_RESERVATIONS)
