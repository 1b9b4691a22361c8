"""The result of `fluvial apply`."""

from dataclasses import dataclass, field


@dataclass(slots=True)
class Applied:
    """The result: the numbers of deleted rows by view, and what the user should know or do."""

    deleted_rows: dict[str, int] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
