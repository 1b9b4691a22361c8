"""A pass of the planner: checks the user's Python functions, and makes them known to the DuckDB databases of this process.

Input:  @fluvial.function def sentiment(body: str) -> float: …
Output: graph.functions["sentiment"]
"""

from fluvial.stream_apps.declare.sql.functions import index_functions
from fluvial.stream_apps.plan.drafts import GraphDraft


def collect_functions(graph: GraphDraft) -> None:
    """Add the declared functions to ``graph``, the unfinished catalog. Raises `PipelineError` for an invalid one."""
    graph.functions = index_functions(one for declaration in graph.declarations for one in declaration.functions)
    if not graph.functions:
        return
    from fluvial.stream_apps.plan.views.function_calls import accept_function  # loads DuckDB

    for function in graph.functions.values():
        accept_function(function)
