"""The result of an audit."""

from dataclasses import dataclass
from typing import TYPE_CHECKING

from fluvial.deployment.ledger.balance import AuditedLine
from fluvial.operations.audit.views.results import AuditedView

if TYPE_CHECKING:
    from fluvial.operations.audit.copies import AuditedCopy


@dataclass(frozen=True, slots=True)
class Audit:
    """The findings about the ledger, the copies of external topics, and the rows of views."""

    lines: tuple[AuditedLine, ...]
    copies: "tuple[AuditedCopy, ...]" = ()
    views: tuple[AuditedView, ...] = ()
    uncompared_views: tuple[str, ...] = ()

    @property
    def undecided_views(self) -> list[str]:
        """The views whose rows could not be verified."""
        return [view.view for view in self.views if view.doubts]

    @property
    def ok(self) -> bool:
        """Whether no problems were found."""
        return not any(part.problems for parts in (self.lines, self.copies, self.views) for part in parts)
