"""The result of `fluvial apply`."""

from dataclasses import dataclass, field


@dataclass(slots=True)
class Applied:
    """The result: deleted rows and withdrawn alerts by pipeline, and what the user should know or do."""

    deleted_rows: dict[str, int] = field(default_factory=dict)
    withdrawn_alerts: dict[str, int] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
