"""Keeps the state of tables and views that a worker does not run, as with ``--only`` or for lack of Python code.

Here, the "owner" of a component is its table or view. Kafka may have deleted the records from which a state was computed. So a
component that is left out passes unchanged from checkpoint to checkpoint, with its own offset, until its owner runs again or
`fluvial apply` raises the owner's generation. The same holds for state that only earlier releases could run: `fluvial apply`
converts it.
"""

from collections.abc import Collection, Mapping
from typing import Any

Components = Mapping[str, Mapping[str, Any]]

# A key in a component: true if the worker has only copied the component from an earlier checkpoint.
IS_LEFT_OUT = "is_left_out"
# A key in the component of a view that has failed, and that its worker retries. The value is the error message.
PAUSED = "paused"


def select_left_out(components: Components, running_names: Collection[str]) -> Components:
    """Return the components whose owners are not among ``running_names``, marked as left out."""
    return {name: {**one, IS_LEFT_OUT: True} for name, one in components.items() if one["owner"] not in running_names}
