"""The reference of metrics, generated from the list in `fluvial.base.diagnostics.metrics`."""

from collections.abc import Iterator

from fluvial.base.diagnostics.metrics import ALL, ALL_SERVICES, MetricSpec

from . import NOTE, cell

HEAD = f"""{NOTE}

# Metrics

Every service provides these at `/metrics` in Prometheus format; see
[monitoring](../monitoring.md#collect-metrics-and-check-health). No
label contains a sensor, an author or a key. In the metrics of sinks and the API,
`table` is a Cassandra table.
"""


def page() -> str:
    """Return the page."""
    return "\n".join([HEAD, *_sections(), *_buckets()])


def _sections() -> Iterator[str]:
    groups: dict[tuple[str, ...], list[MetricSpec]] = {}
    for name in ALL:
        groups.setdefault(name.shown_by, []).append(name)
    for services, names in groups.items():
        every = services == tuple(ALL_SERVICES.split())
        *others, last = services
        title = f"{', '.join(others)} and {last}" if others else last
        yield f"## {'Every service' if every else title.capitalize()}\n"
        yield "| name | kind | labels | meaning |"
        yield "|---|---|---|---|"
        for n in names:
            labels = ", ".join(f"`{label}`" for label in n.labels)
            yield f"| `{n.name}` | {n.kind}{f', {n.unit}' if n.unit else ''} | {labels} | {cell(n.help)} |"
        yield ""


def _buckets() -> Iterator[str]:
    names_by_bounds: dict[tuple[float, ...], list[str]] = {}
    for metric in ALL:
        if metric.bounds:
            names_by_bounds.setdefault(tuple(metric.bounds), []).append(f"`{metric.name}`")
    yield from ("## Buckets of histograms\n", "| metrics | upper bounds |", "|---|---|")
    for bounds, names in names_by_bounds.items():
        yield f"| {', '.join(names)} | {', '.join(f'{bound:g}' for bound in bounds)} |"
    yield ""
