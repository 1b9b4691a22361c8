"""One import is enough to declare a pipeline, and loads nothing that is not used."""

import subprocess
import sys
from datetime import timedelta

import pytest

import fluvial
from fluvial import Hopping, Session, Tumbling
from fluvial.errors import PipelineError


def test_every_exported_name_is_importable() -> None:
    names = {*fluvial.__all__, *dir(fluvial)}
    assert "Fluvial" in names
    assert {name: hasattr(fluvial, name) for name in names} == dict.fromkeys(names, True)


def test_unknown_names_are_attribute_errors() -> None:
    with pytest.raises(AttributeError, match="no attribute 'Pipelin'"):
        fluvial.Pipelin  # noqa: B018


def test_importing_the_package_loads_no_dependency() -> None:
    code = "import sys, fluvial; print(sorted({'numba', 'faust', 'numpy', 'cassandra'} & set(sys.modules)))"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "[]"


def test_durations_are_milliseconds_or_timedeltas() -> None:
    minute = timedelta(minutes=1)
    assert (Tumbling(minute), Hopping(minute, minute / 2), Session(minute)) == (
        Tumbling(60_000), Hopping(60_000, 30_000), Session(60_000),
    )  # fmt: skip


def test_a_fraction_of_a_millisecond_is_refused() -> None:
    with pytest.raises(PipelineError, match="not a whole number of milliseconds"):
        Tumbling(timedelta(microseconds=1500))
