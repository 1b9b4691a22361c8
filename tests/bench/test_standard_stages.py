import pyarrow as pa
import pytest
from expected_rows import WrongRowsError
from standard_reference import compute_reference, require_same_rows
from standard_stages import ROUNDS, LoadedViews
from standard_workloads import open_workload

EXPECTED = pa.table({"name": ["a", "a", "b"], "mean": [0.3, 0.3, 2.0]})


def test_each_view_continues_the_shared_load_and_gets_the_updates_of_its_tables(tmp_path, monkeypatch):
    monkeypatch.setattr("environments.BUILD", tmp_path)
    workload = open_workload("trucks", 0.05, ["outliers", "position"], print)

    loaded = LoadedViews(workload, compute_reference(workload, ROUNDS))
    outliers, position = loaded.measure_views()

    assert set(outliers.update_ms) == {"tick", "late"}
    assert set(position.update_ms) == {"tick", "late", "truck"}
    assert 0 < outliers.input_bytes < position.input_bytes
    assert outliers.state_bytes > 0


def test_changes_must_add_up_to_the_expected_rows():
    changes = pa.table({"name": list("aabcc"), "mean": [0.1 + 0.2, 0.1 + 0.2, 2.0, 1.0, 1.0], "sign": [1, 1, 1, 1, -1]})

    require_same_rows("view", EXPECTED, changes)
    for wrong_changes in (changes[1:], changes[:-1]):
        with pytest.raises(WrongRowsError):
            require_same_rows("view", EXPECTED, wrong_changes)
