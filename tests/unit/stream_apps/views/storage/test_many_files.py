"""The list of a large store behaves like a plain one, and its upkeep costs what has changed."""

import cProfile
import random
from itertools import accumulate

import numpy as np
import pytest

from fluvial.stream_apps.checkpoints.snapshots import RemoteSegment, SegmentGroup, StoredFile
from fluvial.stream_apps.views.storage.page_format import PageFormat, match_positions
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.run_list import RunList
from fluvial.stream_apps.views.storage.sections import Run, RunTotals, list_pages
from support.dataflows import shared_workspace
from support.many_files import FILE_BYTES, SCHEMA, ManyFiles, describe_file, use_small_groups


def restore_list(state):
    run_list = RunList(shared_workspace(), PageFormat(SCHEMA, match_positions))
    run_list.restore(state)
    return run_list


def make_pages(keys):
    """Return a page for each pair of scope and position."""
    source = object()
    files = [StoredFile(str(number), 0, FILE_BYTES, 1, None, source) for number in range(len(keys))]
    state = {f"0.{number}": RemoteSegment(file) for number, file in enumerate(files)}
    return list_pages(restore_list(state | {"statistics": [describe_file(*key) for key in keys]}).runs)


def list_groups(run_list):
    return [part for part in run_list.state().values() if isinstance(part, SegmentGroup)]


def list_contents(runs):
    return [[(page.segment, page.statistics) for page in run.pages] for run in runs]


@pytest.mark.parametrize("seed", range(3))
def test_runs_equal_a_plain_list_through_changes_forks_and_restores(seed, monkeypatch):
    use_small_groups(monkeypatch, 6)
    rng = random.Random(seed)
    run_list = restore_list({})
    model = []
    for _ in range(60):
        fork = run_list.fork()
        former_contents = list_contents(model)
        if rng.random() < 0.15:
            horizon = rng.randrange(4)
            run_list.drop_before(horizon, pytest.fail)
            remainders = ([page for page in run.pages if page.least_position >= horizon] for run in model)
            model = [Run(pages) for pages in remainders if pages]
        else:
            first = rng.choice([len(model), rng.randint(0, len(model))])
            end = min(first + rng.randrange(4), len(model))
            lengths = rng.choices([1, 1, 2, 15], k=rng.randrange(3))
            runs = [Run(make_pages([(scope, rng.randrange(9)) for scope in range(length)])) for length in lengths]
            run_list.replace_runs(first, end, runs)
            model[first:end] = runs
        if rng.random() < 0.3:
            groups = list_groups(run_list)
            run_list = restore_list(run_list.state())
            run_list.replace_runs(0, len(model), list(run_list.runs))
            assert list_groups(run_list) == groups

        assert list_contents(fork.runs) == former_contents
        assert list_contents(run_list.runs) == list_contents(model)
        assert run_list.totals[:] == list(accumulate(model, RunTotals.add, initial=RunTotals()))
        assert run_list.find_runs_before(4) == [number for number, run in enumerate(model) if run.least_position < 4]
        keys = sorted((rng.randrange(4), rng.randrange(9)) for _ in range(3))
        scopes, positions = np.array(keys).T.copy()
        candidates = run_list.find_pages(Regions(scopes, positions, positions))
        hits = [page.segment for page in candidates if page.first_key[:2] in keys]
        assert hits == [page.segment for page in list_pages(model) if page.first_key[:2] in keys]
    assert list_groups(run_list)


@pytest.mark.parametrize("count", [100, 2_000])
def test_key_finds_only_its_page_of_a_long_run(count):
    pages = make_pages([(scope, 0) for scope in range(count)])
    run_list = restore_list({})
    run_list.replace_runs(0, 0, [Run(pages)])
    assert run_list.find_pages(Regions(*np.array([[7, count - 1], [0, 0], [0, 0]]))) == [pages[7], pages[-1]]


def test_long_run_keeps_its_groups_while_it_grows_and_loses_its_front(monkeypatch):
    use_small_groups(monkeypatch, 10)
    pages = make_pages([(scope, 0) for scope in range(200)])
    run_list = restore_list({})
    run_list.replace_runs(0, 0, [Run(pages[:100])])
    for first in range(100):
        former_groups = set(list_groups(run_list))
        run_list.replace_runs(0, 1, [Run(pages[first : first + 101])])
        run_list.replace_pages(lambda page, front=pages[first]: [] if page is front else [page])
        assert len(set(list_groups(run_list)) - former_groups) <= 2
    assert len(list_groups(run_list)) <= 20


def measure_steps(file_count):
    """Return the function calls and the written bytes of each step."""
    table = ManyFiles(file_count)
    table.look_up_late_event()
    costs = {}
    for name, step in table.list_steps().items():
        profile = cProfile.Profile()
        written_bytes = table.count_written_bytes(lambda profile=profile, step=step: profile.runcall(step))
        costs[name] = np.array([sum(entry.callcount for entry in profile.getstats()), written_bytes])
    return costs


def test_unchanged_file_costs_only_its_name_in_a_list(monkeypatch):
    async def call_directly(function, *arguments):
        return function(*arguments)

    monkeypatch.setattr("asyncio.to_thread", call_directly)
    further_files = 4_096
    small = measure_steps(1_000)
    large = measure_steps(1_000 + further_files)

    assert all(small[name].all() for name in ("checkpoint", "list", "list after the step"))
    for name in small:
        calls, written_bytes = (large[name] - small[name]) / further_files
        assert calls < 0.7, name
        assert written_bytes < (40 if name.startswith("list") else 0.7), name
