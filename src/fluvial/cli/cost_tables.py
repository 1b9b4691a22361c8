"""Formats what workers have measured for views or their steps, for ``fluvial status`` and ``fluvial explain --analyze``."""

from collections.abc import Mapping
from typing import Any

from fluvial.base.output.text_tables import aligned_lines

_TITLES = ("% OF A CORE", "CPU SECONDS", "CHANGED ROWS", "STATE MIB")


def format_costs(title: str, costs: Mapping[str, Mapping[str, Any]]) -> list[str]:
    """Return the lines of a table whose first column has the heading ``title``.

    ``costs`` has the figures for each row, by its name: the recent load in cores, the CPU seconds and changed rows since the view
    was built, and the size of its state in bytes.
    """
    rows = [
        (
            name,
            f"{100 * cost['recent_cores']:.1f}",
            f"{cost['cpu_seconds']:,.2f}",
            f"{cost['changed_rows']:,}",
            f"{cost['state_bytes'] / (1 << 20):,.2f}",
        )
        for name, cost in costs.items()
    ]
    return aligned_lines([(title, *_TITLES), *rows], [False, *(True for _ in _TITLES)])
