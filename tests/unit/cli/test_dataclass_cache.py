"""Dataclasses behave the same with cached methods, and whatever has become of the cache's file."""

import dataclasses

import pytest

from fluvial.cli import dataclass_cache
from fluvial.cli.dataclass_cache import CodeCache


@pytest.fixture
def define_class(monkeypatch):
    def define(path, default):
        cache = CodeCache(path)
        monkeypatch.setitem(vars(dataclasses), "exec", cache.execute)
        defined = dataclasses.make_dataclass("Reading", [("power", int, default)], frozen=True)
        cache.save()
        return defined

    return define


def test_later_process_compiles_nothing_and_has_its_own_defaults(define_class, tmp_path, monkeypatch):
    define_class(tmp_path / "cache", 1)
    assert (tmp_path / "cache").exists()
    monkeypatch.setitem(vars(dataclass_cache), "compile", None)

    reading = define_class(tmp_path / "cache", 2)()

    assert repr(reading) == "Reading(power=2)"
    with pytest.raises(dataclasses.FrozenInstanceError):
        reading.power = 3


def test_damaged_file_is_ignored(define_class, tmp_path):
    path = tmp_path / "cache"
    define_class(path, 1)
    path.write_bytes(path.read_bytes()[:-10])

    assert define_class(path, 1)().power == 1


def test_folder_need_not_be_writable(define_class, tmp_path):
    assert define_class(tmp_path / "missing" / "cache", 1)().power == 1
