"""Drafts: a table and its columns as the statements of a file have described them so far.

The parser fills them, and `constraints.TableResolver` turns them into a `SqlTable` at the end of the file. Until then, types and
expressions are tokens, because a ``CREATE TYPE`` may follow the table that uses it.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

from fluvial.stream_apps.declare.sql.options import Option
from fluvial.stream_apps.declare.sql.tokens import Token


@dataclass(slots=True)
class ColumnDraft:
    """A column.

    Attributes:
        sequence: where it is declared to be numbered by the database, as with ``GENERATED AS IDENTITY``.
        on_update: where it is declared to be set at each update.
    """

    name: Token
    type: list[Token]
    is_nullable: bool = True
    default: list[Token] = field(default_factory=list)
    sequence: Token | None = None
    on_update: Token | None = None


@dataclass(frozen=True, slots=True)
class UnenforcedConstraint:
    """``UNIQUE`` or a foreign key, which concern several rows. For ``UNIQUE``, ``columns`` has the names in lower case."""

    keyword: Token
    columns: frozenset[str] = frozenset()


@dataclass(slots=True)
class TableDraft:
    """A table.

    Attributes:
        primary_keys: the names in each ``PRIMARY KEY``. Only one is valid.
        unclear_names: the words in its refused columns and constraints, in lower case. A mention of one is not reported again.
        is_partial: whether its primary key or an option was refused. Conflicts between the options are then not reported.
        ignored_collation: the first of its collations by which MySQL would compare texts differently.
    """

    name: Token
    columns: list[ColumnDraft] = field(default_factory=list)
    primary_keys: list[list[Token]] = field(default_factory=list)
    checks: list[list[Token]] = field(default_factory=list)
    unenforced: list[UnenforcedConstraint] = field(default_factory=list)
    options: dict[str, Option] = field(default_factory=dict)
    unclear_names: set[str] = field(default_factory=set)
    is_partial: bool = False
    ignored_collation: Token | None = None

    def add_unique_index(self, keyword: Token, parts: Sequence[Token]) -> None:
        """Add the constraint of an index with these tokens in its parentheses."""
        names = [token.name.lower() for token in parts]
        has_expression = "(" in names
        self.unenforced.append(UnenforcedConstraint(keyword, frozenset([" ".join(names)] if has_expression else names)))

    def find_column(self, name: str) -> ColumnDraft | None:
        """Return a column by its name in any case."""
        return next((column for column in self.columns if column.name.name.lower() == name.lower()), None)
