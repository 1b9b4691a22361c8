"""Questions of commands whose standard input is no terminal."""

import io

import pytest
import typer

from fluvial.cli.console import confirm
from fluvial.errors import FluvialError


def test_answers_can_be_piped_and_a_missing_one_names_the_option(monkeypatch):
    monkeypatch.setattr("sys.stdin", io.StringIO("y\nn\n"))
    confirm("Apply?")
    with pytest.raises(typer.Abort):
        confirm("Apply?")
    with pytest.raises(FluvialError) as raised:
        confirm("Apply?")
    assert "--yes" in raised.value.hint
