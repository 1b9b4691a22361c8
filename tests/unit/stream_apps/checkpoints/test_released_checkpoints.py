"""Checkpoints of released versions are restored completely: the results continue as if there had been no restart."""

from pathlib import Path

import numpy as np
import pytest

from fluvial.pipelines.engine.windows import Aggregation
from support.engine import batch_of, rows_of
from support.logs import FIELDS
from support.released_checkpoints import PIPELINES, records

CHECKPOINTS = sorted((Path(__file__).parents[3] / "data" / "checkpoints").glob("*.npz"))
COVERED = 2_000


def pipelines_in(checkpoint: Path) -> list[str]:
    with np.load(checkpoint) as arrays:
        return sorted({name.partition("/")[0] for name in arrays.files})


@pytest.mark.parametrize(
    ("checkpoint", "name"),
    [pytest.param(path, name, id=f"{path.stem}-{name}") for path in CHECKPOINTS for name in pipelines_in(path)],
)
@pytest.mark.slow
def test_results_continue_from_a_released_checkpoint(name: str, checkpoint: Path) -> None:
    pipeline, log = PIPELINES[name], records(PIPELINES[name])
    upstream = 2 if pipeline.upstream else 0
    uninterrupted = Aggregation(pipeline, partition=0, upstream_partitions=upstream)
    uninterrupted.process(batch_of(log[:COVERED], FIELDS))
    restored = Aggregation(pipeline, partition=0, upstream_partitions=upstream)
    with np.load(checkpoint) as held:
        restored.restore({k.removeprefix(f"{name}/"): held[k] for k in held.files if k.startswith(f"{name}/")})
    rest = batch_of(log[COVERED:], FIELDS)
    expected, found = uninterrupted.process(rest), restored.process(rest)
    assert len(expected[0]["final"]) > 100
    # Sessions that one record closes come in any order (R7).
    assert sorted(map(repr, rows_of(found[0]))) == sorted(map(repr, rows_of(expected[0])))
    assert found[1].record.tolist() == expected[1].record.tolist()
    last = log[-1].offset
    still_open = [sorted(map(repr, rows_of(a.open_rows(last)))) for a in (restored, uninterrupted)]
    assert still_open[0] == still_open[1]
    assert restored.windows.counts == uninterrupted.windows.counts
