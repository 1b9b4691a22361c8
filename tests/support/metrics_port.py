"""Read metrics and health from the port of a service."""

import json
import urllib.error
import urllib.request
from collections.abc import Iterable
from dataclasses import dataclass

from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample

from fluvial.base.diagnostics.metrics import ALL
from support.ports import PORTS

BY_NAME = {metric.name: metric for metric in ALL}

_SUFFIXES = ("_bucket", "_sum", "_count")


def free_port() -> int:
    """Return a port that is not in use."""
    return PORTS.pick()


def get(port: int, path: str) -> tuple[int, str]:
    """Return the status and the body of a response, or status 0 if there is none."""
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=10) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as e:
        with e:
            return e.code, e.read().decode()
    except OSError, urllib.error.URLError:
        return 0, ""


def why(body: str) -> str:
    """Return the reason in the body of an error response."""
    return str(json.loads(body)["why"])


@dataclass(frozen=True)
class Scrape:
    """All samples of one response."""

    samples: tuple[Sample, ...]

    def value(self, name: str, **labels: str) -> float:
        """Return the sum of the samples with this name and these labels."""
        found = [s for s in self.samples if s.name == name and labels.items() <= s.labels.items()]
        assert found, f"no sample of {name} with {labels}"
        return sum(s.value for s in found)


def scrape(port: int) -> Scrape:
    """Request /metrics."""
    status, body = get(port, "/metrics")
    assert status == 200
    return Scrape(tuple(s for f in text_string_to_metric_families(body) for s in f.samples))


def undocumented_metrics(samples: Iterable[Sample]) -> set[str]:
    """Return the samples whose name or labels are not in the list of documented metrics."""
    undocumented = set()
    for s in samples:
        base = next((s.name.removesuffix(x) for x in _SUFFIXES if s.name.removesuffix(x) in BY_NAME), s.name)
        documented = BY_NAME.get(base)
        if documented is None or {*s.labels} - {"le"} != {*documented.labels}:
            undocumented.add(f"{s.name}{sorted(s.labels)}")
    return undocumented
