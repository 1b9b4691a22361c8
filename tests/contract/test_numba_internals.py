"""Internals of numba and llvmlite that `fluvial.base.compiling` relies on: an upgrade that changes one fails here."""

import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from numba.core.cpu import CPUTargetOptions

from fluvial.base import compiling
from fluvial.base.compiling import (
    copy_bytes,
    kernel,
    kernel_cache,
    leading_zeros,
    load_word,
    non_negative,
    prefetch,
    store_word,
)


def increment(number):
    return number + 1


def use_intrinsics(source, target):
    prefetch(source, 0, 0)
    store_word(target, 0, 1, load_word(source, 0, 2))
    copy_bytes(target, 9, source, 0, 3)
    return (source[non_negative(1)], target[1]), leading_zeros(np.uint64(1))


def use_folders(monkeypatch: pytest.MonkeyPatch, *, own: Path | None, installed: Path | None) -> None:
    monkeypatch.setattr(kernel_cache, "current_folder", lambda: own)
    monkeypatch.setattr(kernel_cache, "installed_folder", lambda: installed)


def is_loaded_from_cache() -> bool:
    dispatcher = kernel(increment)
    assert dispatcher(1) == 2
    return bool(dispatcher.stats.cache_hits)


def test_dispatcher_saves_to_and_loads_from_the_given_folders(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    use_folders(monkeypatch, own=tmp_path / "kernels", installed=tmp_path / "read-only")
    assert not is_loaded_from_cache()
    assert is_loaded_from_cache()
    assert [folder.name for folder in tmp_path.iterdir()] == ["kernels"]

    use_folders(monkeypatch, own=None, installed=tmp_path / "kernels")
    assert is_loaded_from_cache()


PROGRAM_WITH_KERNEL = """
import pathlib, sys
from fluvial.base.compiling import allocating, kernel_cache

kernel_cache.current_folder = lambda: pathlib.Path(__file__).parent

@allocating
def hash_all(text):
    return [hash(text)]

assert hash_all("a") == [hash("a")]
print("numba.np.linalg" in sys.modules)
"""


@pytest.mark.extended
def test_cached_kernel_runs_without_the_compiler(tmp_path: Path) -> None:
    program = tmp_path / "program.py"
    program.write_text(PROGRAM_WITH_KERNEL)
    outputs = [subprocess.check_output([sys.executable, program], text=True).strip() for _ in range(2)]
    assert outputs == ["True", "False"]


@pytest.mark.parametrize("decorator", ["kernel", "brief_kernel", "allocating", "internal", "inlined"])
def test_compiler_knows_the_options(decorator: str) -> None:
    options = getattr(compiling, decorator)(increment).targetoptions
    assert "_nrt" in options
    assert [option for option in options if not hasattr(CPUTargetOptions, option)] == []


def test_intrinsics_generate_working_code(monkeypatch: pytest.MonkeyPatch) -> None:
    use_folders(monkeypatch, own=None, installed=None)
    source = np.frombuffer(bytearray(b"0123456789"), np.uint8)
    target = np.full(13, ord("."), np.uint8)
    assert kernel(use_intrinsics)(source, target) == ((ord("1"), ord("2")), 63)
    assert target.tobytes() == b".23456789012."
