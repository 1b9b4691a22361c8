"""The measured costs of views or steps, as ``fluvial status`` and ``fluvial explain`` print them."""

from collections.abc import Mapping
from typing import Any

from fluvial.base.output.text_tables import aligned_lines

_TITLES = ("% OF A CORE", "CPU SECONDS", "CHANGED ROWS", "STATE MIB")


def format_costs(title: str, costs: Mapping[str, Mapping[str, Any]]) -> list[str]:
    """Return the lines of a table. ``costs`` has the fields of a `MeasuredCost` for the name of each row."""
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
