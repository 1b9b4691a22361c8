"""A signal ends `fluvial archive --follow` normally, but leaves a single run unfinished."""

import signal

import pytest

from fluvial.base.archive.archiver import Archiver
from fluvial.settings import Settings
from support.commands import Commands, environment


@pytest.mark.parametrize(("options", "code"), [((), 3), (("--follow",), 0)])
def test_only_a_following_archiver_succeeds_when_it_is_stopped(tmp_path, monkeypatch, options, code):
    async def run_until_terminated(_archiver, stop, *, follow):
        signal.raise_signal(signal.SIGTERM)
        await stop.wait()

    monkeypatch.setattr("fluvial.cli._check", lambda *_: None)
    monkeypatch.setattr(Archiver, "run", run_until_terminated)

    output = Commands(environment(Settings()), tmp_path).run("archive", "t", "--to", "archive", *options, code=code)

    assert ("may lack records" in output.err) == bool(code)
