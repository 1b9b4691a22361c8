"""Run `fluvial import --dry-run` without servers, and return its readings, its error or its suggestions."""

import io
import re
import shlex
from collections.abc import Mapping
from contextlib import redirect_stderr, redirect_stdout
from functools import cache
from typing import Any
from unittest import mock

import pytest
import typer

from fluvial.base.formats.columnar.records import Column
from fluvial.cli.import_ import register
from fluvial.errors import FluvialError
from fluvial.operations.imports import importing
from fluvial.producers.convert.times import format_time
from fluvial.producers.files.importing import SeriesCounter
from fluvial.settings import Settings
from fluvial.stream_apps.plan import applied_loading
from fluvial.stream_apps.plan.applied_loading import load_applied_catalog
from fluvial.stream_apps.plan.graph import Catalog
from support.built_in_topics import built_in_catalog
from support.importing import rows

T0, T1, T2 = (f"2024-05-01T10:0{minute}:00Z" for minute in range(3))

# Sensor, metric, time in UTC to the minute, and value.
Reading = tuple[str, str, str, float]


@cache
def _command() -> Any:
    app = typer.Typer()
    register(app)
    return typer.main.get_command(app)


class ImportCommand:
    """``output`` is what the last run has printed."""

    def __init__(self, topic: str = "iot.readings") -> None:
        self._topic = topic
        self.output = ""

    def events(self, *arguments: str) -> list[dict[str, Any]]:
        """Return the events that an import would publish."""
        events: list[dict[str, Any]] = []
        add = SeriesCounter.add

        def collect(counter: SeriesCounter, columns: Mapping[str, Column]) -> None:
            events.extend(rows(columns))
            add(counter, columns)

        output = io.StringIO()
        with (
            mock.patch.object(SeriesCounter, "add", collect),
            mock.patch.object(importing, "accepts_connections", return_value=False),
            mock.patch.object(applied_loading, "load_applied_catalog", self._load_catalog),
            redirect_stdout(output),
            redirect_stderr(output),
        ):
            _command()([self._topic, *arguments, "--dry-run"], standalone_mode=False)
        self.output = output.getvalue()
        return events

    @staticmethod
    def _load_catalog(settings: Settings) -> Catalog:
        return load_applied_catalog(settings) if settings.worker.declarations else built_in_catalog()

    def readings(self, *arguments: str) -> list[Reading]:
        """Return the readings that an import would publish, sorted."""
        events = self.events(*arguments)
        return sorted(
            (e["sensor_id"], e["metric"], format_time(e["event_time"], 1_000)[:16], e["value"]) for e in events
        )

    def error(self, *arguments: str) -> FluvialError:
        """Return the error that stops an import."""
        with pytest.raises(FluvialError) as raised:
            self.events(*arguments)
        return raised.value

    def suggestions(self, *arguments: str) -> list[list[str]]:
        """Return the files and options of the commands that an import without a mapping prints."""
        commands = re.findall(rf"(?m)^fluvial import {self._topic} (.*) --dry-run$", self.error(*arguments).hint)
        return [shlex.split(command) for command in commands]
