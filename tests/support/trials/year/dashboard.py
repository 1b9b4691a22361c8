"""Reads views through the API all the time, as a dashboard would."""

import json
import math
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from typing import Any

import httpx

from support.trials.year.traffic import DEVICES, RETIRED_DEVICE

# Within an hour, the queue has so many tombstones that reading it all the time would occupy the nodes.
QUEUE_PAUSE_SECONDS = 15.0
# Clients need some time to notice that a server is back.
RECOVERY_SECONDS = 15.0


class Dashboard(threading.Thread):
    """``delays`` has the age in seconds of the newest reading that each round has found."""

    def __init__(self, url: str, pause_seconds: float) -> None:
        super().__init__(name="dashboard", daemon=True)
        self._url = url
        self._pause_seconds = pause_seconds
        self._outage_until = 0.0
        self._stale_until = 0.0
        self.stopped = threading.Event()
        self.reads = 0
        self.failures_in_outages = 0
        self.delays: list[float] = []
        self.violations: list[str] = []

    def can_read(self) -> bool:
        """Return whether the API knows its views."""
        try:
            return httpx.get(f"{self._url}/v1/query", params={"table": "balance"}, trust_env=False).is_success
        except httpx.TransportError:
            return False

    @contextmanager
    def expecting_outage(self) -> Iterator[None]:
        """Let reads fail. Wrong rows are still violations."""
        if self._outage_until == math.inf:  # within a longer outage
            yield
            return
        self._outage_until = math.inf
        try:
            yield
        finally:
            self._outage_until = time.monotonic() + RECOVERY_SECONDS

    @contextmanager
    def expecting_stale_rows(self) -> Iterator[None]:
        """Record no delays."""
        self._stale_until = math.inf
        try:
            yield
        finally:
            self._stale_until = time.monotonic() + RECOVERY_SECONDS

    def run(self) -> None:
        queue_due_at = 0.0
        with httpx.Client(base_url=self._url, timeout=120, trust_env=False) as client:
            while not self.stopped.wait(self._pause_seconds):
                if any(totals := [row["total"] for row in self._read(client, "balance")]):
                    self._add_violation(f"the total is {totals}")
                if devices := {row["device"] for row in self._read(client, "offline")} - {RETIRED_DEVICE}:
                    self._add_violation(f"{len(devices)} working devices are offline")
                if time.monotonic() >= queue_due_at:
                    self._read(client, "open_repairs")
                    queue_due_at = time.monotonic() + QUEUE_PAUSE_SECONDS
                rows = self._read(client, "device_latest", key=DEVICES[:20])
                if rows and time.monotonic() >= self._stale_until:
                    self.delays.append(
                        time.time() - max(datetime.fromisoformat(row["seen"]) for row in rows).timestamp()
                    )

    def _read(self, client: httpx.Client, view: str, **filters: Any) -> list[dict[str, Any]]:
        began = time.monotonic()
        self.reads += 1
        try:
            response = client.get("/v1/query", params={"table": view, "format": "ndjson", **filters})
            if response.is_success:
                return list(map(json.loads, response.text.splitlines()))
            reason = response.text
        except httpx.TransportError as error:
            reason = repr(error)
        if began < self._outage_until:
            self.failures_in_outages += 1
        else:
            self._add_violation(f"cannot read {view}: {reason}")
        return []

    def _add_violation(self, text: str) -> None:
        self.violations.append(f"{time.strftime('%H:%M:%S')} {text}")
        print(self.violations[-1], flush=True)
