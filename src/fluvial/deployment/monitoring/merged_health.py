"""Serves /metrics, /healthz and /readyz on one port for a service that runs as several processes of this machine.

Each process has a health server of its own on a loopback port. This server asks all of them, and merges their answers.
"""

import json
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from http.client import HTTPConnection, HTTPException

from prometheus_client import CollectorRegistry, Metric
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.registry import Collector
from prometheus_client.samples import Sample

from fluvial.base.diagnostics import metrics
from fluvial.deployment.monitoring.health import HealthServer
from fluvial.settings import WatchSettings

# Less than the ten seconds for which probes and scrapes wait.
ANSWER_SECONDS = 8.0


class MergedMonitoringServer(HealthServer, Collector):
    """Is alive or ready if all processes are, and serves their metrics with the added label ``process``.

    The consumer lag that autoscalers read is summed over the processes instead. ``ports`` has the current loopback port of each
    process, or 0 while it has none.
    """

    def __init__(self, settings: WatchSettings, ports: Sequence[int]) -> None:
        self._ports = ports
        registry = CollectorRegistry()
        registry.register(self)
        super().__init__(settings, registry)

    def collect(self) -> Iterable[Metric]:
        """Return the metrics of the processes that answer."""
        merged: dict[str, Metric] = {}
        for number, text in enumerate(self._ask_all("/metrics")):
            # Otherwise, no alert would notice a process that hangs at its start.
            not_ready = f"# TYPE {metrics.READY.name} gauge\n{metrics.READY.name} 0\n"
            for family in text_string_to_metric_families(text or not_ready):
                target = merged.setdefault(family.name, Metric(family.name, family.documentation, family.type))
                for sample in family.samples:
                    target.add_sample(sample.name, sample.labels | {"process": str(number)}, sample.value)
        if lag := merged.get(metrics.WORKER_TASK_LAG.name):  # KEDA reads only the first series of a metric
            lag.samples = [Sample(lag.name, {}, sum(sample.value for sample in lag.samples))]
        return merged.values()

    def _not_alive_reason(self) -> str | None:
        return self._join_reasons("/healthz")

    def _not_ready_reason(self) -> str | None:
        return self._join_reasons("/readyz")

    def _join_reasons(self, path: str) -> str | None:
        silence = "it is starting or stopping, or does not answer"
        reasons = (json.loads(text).get("why") if text else silence for text in self._ask_all(path))
        return "; ".join(f"process {number}: {reason}" for number, reason in enumerate(reasons) if reason) or None

    def _ask_all(self, path: str) -> list[str | None]:
        with ThreadPoolExecutor(len(self._ports)) as pool:
            return list(pool.map(partial(_ask, path), self._ports))


def _ask(path: str, port: int) -> str | None:
    if not port:
        return None
    try:
        with closing(HTTPConnection("127.0.0.1", port, timeout=ANSWER_SECONDS)) as connection:
            connection.request("GET", path)
            return connection.getresponse().read().decode()
    except OSError, HTTPException:
        return None
