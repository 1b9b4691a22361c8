"""The options with which `fluvial audit` compares the rows of views."""

from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class AuditSelection:
    """The rows to audit. They belong to ``sample`` keys that ``seed`` chooses, and have a time in a range of epoch ms.

    None means all keys, or no bound.
    """

    sample: int | None = None
    seed: int = 0
    begin_ms: int | None = None
    end_ms: int | None = None


@dataclass(frozen=True, slots=True)
class RowAuditOptions:
    """Options for comparing rows: which ones, how many differences to report, how long to wait."""

    selection: AuditSelection = field(default_factory=AuditSelection)
    limit: int = 20
    wait_seconds: float = 30.0
