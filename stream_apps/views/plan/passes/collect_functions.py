"""Check the Python functions, and make them known to the databases of this process.

Input:  @fluvial.function def sentiment(body: str) -> float: …
Output: graph.functions["sentiment"]
"""

from fluvial.plan.drafts import GraphDraft
from fluvial.stream_apps.views.declare.functions import index_functions


def collect_functions(graph: GraphDraft) -> None:
    """Fill ``functions``."""
    graph.functions = index_functions(one for declaration in graph.declarations for one in declaration.functions)
    if not graph.functions:
        return
    from fluvial.stream_apps.views.plan.function_calls import accept_function  # loads DuckDB

    for function in graph.functions.values():
        accept_function(function)
