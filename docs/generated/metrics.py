"""The reference of metrics, generated from the list in `fluvial.base.diagnostics.metrics`."""

from collections.abc import Iterator

from fluvial.base.diagnostics.metrics import ALL, ALL_SERVICES, MetricSpec

from . import NOTE, cell

HEAD = f"""{NOTE}

# Metrics

Each service provides its metrics at `/metrics`, in the format of Prometheus. The guide shows how to
[collect them](../monitoring.md#collect-metrics-and-check-health). No label contains a sensor, an author or a key. In the
metrics of sinks and of the API, the label `table` is a Cassandra table.

A metric whose name ends in `_total` is a counter, one that is listed under [histograms](#histograms) is a histogram, and all
others are gauges.
"""
SEVERAL_SERVICES = "Several services"


def page() -> str:
    """Return the page."""
    return "\n".join([HEAD, *_sections(), *_buckets()])


def _sections() -> Iterator[str]:
    assert all((metric.kind == "counter") == metric.name.endswith("_total") for metric in ALL), (
        "the page's rule for counters"
    )
    groups: dict[str, list[MetricSpec]] = {}
    for metric in ALL:
        groups.setdefault(_title(metric), []).append(metric)
    for title, metrics in groups.items():
        yield from (f"## {title}\n", "| name | labels | meaning |", "|---|---|---|")
        for metric in metrics:
            labels = ", ".join(f"`{label}`" for label in metric.labels)
            services = f" From: {', '.join(metric.shown_by)}." if title == SEVERAL_SERVICES else ""
            yield f"| `{metric.name}` | {labels} | {cell(metric.help)}{services} |"
        yield ""


def _title(metric: MetricSpec) -> str:
    if metric.shown_by == tuple(ALL_SERVICES.split()):
        return "Every service"
    service, *others = metric.shown_by
    return SEVERAL_SERVICES if others else "API" if service == "api" else service.capitalize()


def _buckets() -> Iterator[str]:
    names_by_bounds: dict[tuple[float, ...], list[str]] = {}
    for metric in ALL:
        if metric.bounds:
            names_by_bounds.setdefault(tuple(metric.bounds), []).append(f"`{metric.name}`")
    yield from ("## Histograms\n", "| metrics | upper bounds of their buckets |", "|---|---|")
    for bounds, names in names_by_bounds.items():
        yield f"| {', '.join(names)} | {', '.join(f'{bound:g}' for bound in bounds)} |"
    yield ""
