"""A CQL client that keeps reading the keys of all views while an operation runs."""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence

from support.lifecycle.application import LISTING_VIEW
from support.lifecycle.sites import LifecycleError
from support.lifecycle.steps import Step, StepSequence

# Customers move, so its keys come and go with the traffic.
_VIEW_WITH_PASSING_KEYS = "by_region"
_OPERATIONS_THAT_KEEP_ROWS = (
    "draft",
    "restart",
    "edit_view",
    "edit_table",
    "rename",
    "rebuild",
    "resize_up",
    "resize_down",
    "backup",
    "upgrade",
)


class KeyReader:
    """Remembers what it has seen during one step."""

    def __init__(self) -> None:
        self._readings = defaultdict[str, list[Counter[object]]](list)

    def observe(self, keys: Mapping[str, Sequence[object]]) -> None:
        """Add the key of each row, by view."""
        for view, own_keys in keys.items():
            counts = Counter(own_keys)
            if self._readings[view][-1:] != [counts]:
                self._readings[view].append(counts)

    def require_each_key_once(self, sequence: StepSequence) -> None:
        """No key may have had two rows in the last step. Unless that removes rows, none may have been missing either."""
        step = sequence.steps[-1]
        for view, readings in self._readings.items():
            doubled = {key for counts in readings for key, count in counts.items() if count > 1}
            if doubled and not _may_get_other_partitions(view, sequence):
                raise LifecycleError(f"a reader of {view} has seen {len(doubled)} keys twice")
            if view == _VIEW_WITH_PASSING_KEYS or not _keeps_rows(step):
                continue
            lasting = readings[0].keys() & readings[-1].keys()
            if missing := {key for counts in readings for key in lasting - counts.keys()}:
                raise LifecycleError(f"a reader of {view} has missed {len(missing)} keys")


def _may_get_other_partitions(view: str, sequence: StepSequence) -> bool:
    """See `PlannedView.publishes_partitions`. Rows with a time begin with the producers' partitions, which a rebuild may end."""
    has_other_tasks = any(step.name in ("add_partitions", "resize_up", "resize_down") for step in sequence.steps)
    return view == LISTING_VIEW and "routed" not in sequence.traits and has_other_tasks


def _keeps_rows(step: Step) -> bool:
    if step.overlapping or step.variant == "check":
        return False
    return step.name in _OPERATIONS_THAT_KEEP_ROWS or (step.name, step.variant) == ("lose", "storage")
