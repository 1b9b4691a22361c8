"""The state of tables and views that a worker does not run, as with ``--only`` or for lack of Python code.

Kafka may have deleted the records from which it was computed. So it passes unchanged from checkpoint to checkpoint, with its own
offset, until its owner returns or `fluvial apply` raises the owner's generation. The same holds for state that only
earlier releases could run: `fluvial apply` converts it.
"""

from collections.abc import Collection, Mapping
from typing import Any

Components = Mapping[str, Mapping[str, Any]]

IS_LEFT_OUT = "is_left_out"
# In the component of a view that its worker retries: the error.
PAUSED = "paused"


def select_left_out(components: Components, running_names: Collection[str]) -> Components:
    """Return the components to pass on, in a stage that runs the steps with these names."""
    return {name: {**one, IS_LEFT_OUT: True} for name, one in components.items() if one["owner"] not in running_names}
