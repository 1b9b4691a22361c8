"""Why the planner cannot cut a query into nodes. The query then becomes one node, which reads all of its input.

The translation raises `NotDivisibleError` when it meets an `Obstacle`. The planner of the query catches the error, and keeps its
`Fallback` in the single node, so that warnings and `fluvial explain` can give the reason.
"""

from dataclasses import dataclass
from enum import Enum, unique


@unique
class Obstacle(Enum):
    """A SQL construct that the planner cannot divide. Its value follows "because of" in messages, and is not stored."""

    AMBIGUOUS_ALIAS = "a name that is a column and an alias in a correlated subquery"
    ARGUMENT_NAME = "a function that reads the name of its argument"
    COLLATION = "COLLATE"
    COLUMNS_EXPRESSION = "COLUMNS with an alias, with REPLACE or over repeated names"
    COMPOUND_SUBQUERY = "WITH or a set operation in a correlated subquery"
    CONTEXT_TYPES = "types that depend on the surrounding expression"
    DISTINCT_ORDER = "DISTINCT with an order by other columns"
    EXPRESSION_AFTER_USING = "this kind of expression after USING"
    GROUPING_CONSTANT = "a constant in grouping sets"
    GROUP_BY_ALL = "GROUP BY ALL with a subquery, or without columns"
    INVALID_PARTS = "parts that are not valid on their own"
    JOIN_TYPE = "this kind of join"
    LOSSY_TYPE = "a VARIANT, a UNION, a nested BIT or an aggregate's state that a step would have to store"
    NESTED_STAR = "* or #1 inside an expression"
    NESTED_SUBQUERY = "a subquery in a correlated subquery, or in a table function"
    OPERAND_OF_IN = "a subquery or window function before IN"
    OUTER_COLUMNS = "a subquery that reads columns of the surrounding query"
    PERCENT_LIMIT = "a LIMIT in percent"
    QUALIFIED_EXCLUDE = "EXCLUDE with the name of a table"
    QUERY_TYPE = "this kind of query"
    RECURSION = "WITH RECURSIVE"
    REPEATED_MODIFIER = "ORDER BY or LIMIT twice"
    REPEATED_USING_COLUMN = "a column of USING that a side has twice"
    SEVERAL_COLUMNS = "an expression that gives several columns"
    STRUCT_STAR = "* for the members of a struct"
    SUBQUERY_IN_LIMIT = "a subquery in LIMIT"
    SUBQUERY_IN_OUTER_JOIN = "a subquery in the condition of an outer join"
    TABLE_FUNCTION = "a table function that reads a table"
    TABLE_TYPE = "{} in FROM"
    UNRESOLVED_NAME = "the name {}"


@dataclass(frozen=True, slots=True)
class Fallback:
    """The reason for running a query as a whole. ``subject`` fills the braces in the text of the obstacle."""

    obstacle: Obstacle
    subject: str = ""

    def __str__(self) -> str:
        return self.obstacle.value.format(self.subject)


class NotDivisibleError(Exception):
    """The planner has met an obstacle."""

    def __init__(self, obstacle: Obstacle, subject: str = "") -> None:
        super().__init__(obstacle, subject)
        self.fallback = Fallback(obstacle, subject)
