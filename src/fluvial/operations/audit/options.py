"""What an audit compares, and how."""

from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class WindowStarts:
    """The windows to check: those that start at ``begin`` or later, and before ``end`` (epoch ms; None: no limit)."""

    begin: int | None = None
    end: int | None = None

    def __contains__(self, start: int) -> bool:
        return (self.begin is None or self.begin <= start) and (self.end is None or start < self.end)


@dataclass(frozen=True, slots=True)
class AuditSelection:
    """The rows to audit: of all keys or of ``sample`` keys chosen by ``seed``, with windows in ``span``."""

    sample: int | None = None
    seed: int = 0
    span: WindowStarts = field(default_factory=WindowStarts)


@dataclass(frozen=True, slots=True)
class RowAuditOptions:
    """Options for comparing rows: which ones, how many differences to report, how long to wait."""

    selection: AuditSelection = field(default_factory=AuditSelection)
    limit: int = 20
    wait_seconds: float = 30.0
