"""The examples in the docstrings of the repair are true."""

import doctest
from types import ModuleType

import pytest

from fluvial.pipelines.operators.windows.repair import pending
from fluvial.pipelines.repair import ranges


@pytest.mark.parametrize("module", [pending, ranges])
def test_examples_print_what_they_show(module: ModuleType) -> None:
    results = doctest.testmod(module)
    assert results.attempted
    assert not results.failed
