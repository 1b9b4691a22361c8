"""Recognises the calls by which a query reads the clock, such as ``now()``. In a view, the clock is the time of the epoch.

A view may only compare the clock with a value of each row. A worker stores the rows in the order of that value, and so finds the
rows whose comparison changes as time passes.
"""

from fluvial.stream_apps.plan.views.syntax import Tree, function_of, walk

# The SQL that replaces each function. {clock} stands for the time of the epoch, and {} for the argument.
CLOCK_FUNCTIONS = {
    "now": "{clock}",
    "get_current_timestamp": "{clock}",
    "transaction_timestamp": "{clock}",
    "today": "CAST({clock} AS DATE)",
    "current_date": "CAST({clock} AS DATE)",
    "ago": "({clock} - CAST({} AS INTERVAL))",
}
# What these words mean unless they are columns. No call is longer than its word, so errors keep their positions.
CLOCK_WORDS = {"current_date": "today()", "current_timestamp": "now()"}
CLOCK_HINT = (
    "compare one time of the row with it, as in seen + timeout < now() - INTERVAL 1 MINUTE; "
    "or keep the time as a column, and use now() when you read the view"
)


def is_clock(expression: Tree) -> bool:
    """Return whether an expression calls one of the `CLOCK_FUNCTIONS`."""
    return function_of(expression) in CLOCK_FUNCTIONS


def reads_clock(tree: object) -> bool:
    """Return whether a tree has such a call, also in a subquery."""
    return any(map(is_clock, walk(tree)))
