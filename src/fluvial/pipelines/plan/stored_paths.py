"""The modules under which fingerprints know fluvial's public classes, wherever these are defined now.

A user's function may use such a class or an instance of it, as in ``Increase.add(self, …)`` or ``WINDOW.size_ms``. Its
fingerprint then has the full name of the class. These paths are stored data: do not update them when a module moves.
"""

_CLASSES_BY_PATH = {
    ("aggregates", "base"): ("Aggregate", "FieldValue", "OrderedAggregate"),
    ("aggregates", "distinct"): ("Distinct",),
    ("aggregates", "quantiles"): ("Quantile",),
    ("aggregates", "selection"): ("First", "Last", "MaxBy", "MinBy"),
    ("aggregates", "series"): ("Increase", "TimeWeightedMean"),
    ("aggregates", "statistics"): ("Count", "Max", "Mean", "Min", "StdDev", "Sum"),
    ("aggregates", "surprise"): ("Surprise",),
    ("aggregates", "top"): ("Top",),
    ("client", "clients"): ("AsyncClient", "Client"),
    ("declare", "alert_rules"): ("AlertRule", "RateOfChange", "Silence", "Threshold", "ZScore"),
    ("declare", "external"): ("External",),
    ("declare", "functions"): ("Computed", "Events"),
    ("declare", "joins"): ("Join",),
    ("declare", "lookups"): ("Lookup",),
    ("declare", "pipelines"): ("Declaration", "Pipeline", "Rekey"),
    ("declare", "tables"): ("DerivedTable", "Table"),
    ("declare", "topics"): ("Topic",),
    ("declare", "views"): ("Location", "SqlColumn", "SqlTable", "View", "ViewAlert"),
    ("declare", "windows"): ("AlignedWindow", "Calendar", "Hopping", "Latest", "Session", "Tumbling", "Window"),
    ("query", "plan"): ("TimeRange",),
}
_STORED_MODULES = {name: ".".join(("fluvial", *path)) for path, names in _CLASSES_BY_PATH.items() for name in names}


def find_stored_module(module: str, qualified_name: str) -> str:
    """Return the module that fingerprints have for a class or one of its methods."""
    if module.partition(".")[0] != "fluvial":
        return module
    return _STORED_MODULES.get(qualified_name.partition(".")[0], module)
