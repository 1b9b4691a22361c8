"""The pipeline that equals the workload ``compiled`` of `view_workloads`."""

from datetime import timedelta

from fluvial import Count, Declaration, Max, Mean, Min, Pipeline, Sum, Tumbling

MINUTES = Pipeline(
    source="readings",
    key="meter",
    window=Tumbling(timedelta(minutes=1)),
    aggregates={
        "events": Count(),
        "total": Sum("power"),
        "mean": Mean("power"),
        "least": Min("power"),
        "most": Max("power"),
    },
    table="equal_pipeline",
)
DECLARATION = Declaration((MINUTES,))
