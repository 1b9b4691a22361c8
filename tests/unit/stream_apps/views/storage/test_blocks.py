"""Lookups read blocks instead of files, and return the same rows and counts as with decoded files."""

import re
import sys
from pathlib import Path
from unittest.mock import Mock

import duckdb
import numpy as np
import pyarrow as pa
import pytest

from fluvial.errors import LostFileError
from fluvial.stream_apps.plan.views.nodes import ID, POSITION, SCOPE, SIGN
from fluvial.stream_apps.views.storage import cache, copies, lookups, page_writer, runs, segments, store
from fluvial.stream_apps.views.storage.block_index import compress_with_index, read_index
from fluvial.stream_apps.views.storage.bloom_filter import build_filter, may_contain
from fluvial.stream_apps.views.storage.changes import numbers_of, with_columns, with_sign
from fluvial.stream_apps.views.storage.copies import OpenFile
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.workspace import Workspace
from support.checkpoint_owners import Bucket
from support.file_reads import count_reads, open_directory, upload_state

LARGE = 1 << 30
# The rows of `make_rows` hardly compress.
MAX_BLOCK_BYTES = 1_500
HIDDEN_SERIES = store.MergePolicy(keeps_series_whole=True, has_hidden_series=True)


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    monkeypatch.setattr(store, "SEGMENT_BYTES", 200_000)
    monkeypatch.setattr(runs, "BLOCK_BYTES", 1_000)
    monkeypatch.setattr(runs, "MIN_BLOCKED_BYTES", 0)
    monkeypatch.setattr(segments, "MOST_BYTES_IN_MEMORY", 0)


def make_rows(count, seed=0):
    draw = np.random.default_rng(seed)
    scopes, ids = draw.integers(-1 << 63, 1 << 63, (2, count))
    keys = {SCOPE: scopes, POSITION: np.zeros_like(ids), ID: ids, SIGN: np.ones(count, np.int8)}
    return pa.table(keys | {"value": draw.random(count)})


def regions_of(rows):
    return Regions.of_rows(numbers_of(rows, SCOPE), numbers_of(rows, POSITION))


def open_store(folder, state, limit=LARGE):
    workspace = Workspace(folder, LARGE, limit)
    restored = store.Store(workspace, make_rows(0).schema, is_by_time=False)
    restored.restore(state)
    return restored, workspace.cache


def upload_rows(rows, storage):
    writer, _ = open_store(None, {})
    writer.write(rows)
    return upload_state(writer.state(), storage)


def finds(reader, rows):
    return reader.read(regions_of(rows)) == rows.sort_by(SCOPE)


@pytest.mark.parametrize("size", [10_000, 100_000])
@pytest.mark.parametrize("cached_share", [0.25, 100])
def test_lookups_after_a_restart_read_a_block_for_each_key(tmp_path, size, cached_share):
    rows = make_rows(size)
    state = upload_rows(rows, open_directory(tmp_path))
    stored_bytes = sum(path.stat().st_size for path in tmp_path.rglob("*.parquet"))
    reader, disk = open_store(tmp_path, state, int(cached_share * stored_bytes))

    with count_reads() as absent:
        assert not len(reader.read(regions_of(make_rows(500, seed=1))))
    assert absent.files <= 6
    assert absent.size_bytes <= 12 * MAX_BLOCK_BYTES
    index_bytes = disk.fetched_bytes
    assert index_bytes < stored_bytes / 7

    with count_reads() as present:
        assert finds(reader, rows[:10])
    assert 0 < present.files <= 10
    assert present.size_bytes <= 20 * MAX_BLOCK_BYTES  # with the footers
    assert disk.fetched_bytes - index_bytes <= 10 * MAX_BLOCK_BYTES
    assert absent.whole_files == present.whole_files == 0


def test_read_after_a_count_decodes_nothing(tmp_path):
    rows = make_rows(10_000)
    reader, _ = open_store(tmp_path, upload_rows(rows, open_directory(tmp_path)))
    assert reader.count(regions_of(rows[:10])).tolist() == [1] * 10
    with count_reads() as reads:
        assert finds(reader, rows[:10])
    assert reads.files == 0


LONG_SCOPE = Regions(*np.array([[0], [100], [9_900]]))
PARTIAL_READS = {
    "count": lambda reader: reader.count(LONG_SCOPE).tolist() == [9_801],
    "first rows": lambda reader: reader.shorten(LONG_SCOPE, 50, 1).lasts.tolist() == [149],
    "last rows": lambda reader: reader.shorten(LONG_SCOPE, 50, -1).firsts.tolist() == [9_851],
    "page": lambda reader: reader.read_page(LONG_SCOPE, (0, 9_850, -1 << 63), 20)[1][:2] == (0, 9_870),
}


@pytest.mark.parametrize("read", PARTIAL_READS)
def test_long_scope_is_only_read_at_its_edges(tmp_path, read):
    rows = with_columns(make_rows(10_000), {SCOPE: np.zeros(10_000, np.int64), POSITION: np.arange(10_000)})
    reader, _ = open_store(tmp_path, upload_rows(rows, open_directory(tmp_path)))
    with count_reads() as reads:
        assert PARTIAL_READS[read](reader)
    assert 0 < reads.size_bytes <= 6 * MAX_BLOCK_BYTES


def list_resident_kilobytes(folder):
    """Return an item for each mapping of a file in a folder."""
    pattern = rf"{re.escape(str(folder))}/.*?\nRss: +(\d+)"
    return [int(size) for size in re.findall(pattern, Path("/proc/self/smaps").read_text(), re.DOTALL)]


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize("max_mapped", [2, 4])
def test_decoded_files_beyond_the_budget_stay_mapped_but_not_resident(tmp_path, monkeypatch, max_mapped):
    monkeypatch.setattr(cache, "MAX_MAPPED_FILES", max_mapped)
    monkeypatch.setattr(lookups, "MAX_REFERENCED_BYTES", 200_000)
    monkeypatch.setattr(copies, "map_file", Mock(wraps=copies.map_file))
    rows = make_rows(20_000)
    reader, _ = open_store(tmp_path, {})
    reader.workspace.resident_memory.most_bytes = 0
    reader.write(rows)
    for count in (500, 10, 1):
        assert finds(reader, rows[:count])
        assert reader.count(regions_of(rows[:count])).sum() == count
        assert not len(reader.read(regions_of(make_rows(count, seed=1))))
        assert list_resident_kilobytes(tmp_path) == [0] * max_mapped
    assert (copies.map_file.call_count == len(reader.segments)) == (max_mapped == 4)

    row = reader.read(regions_of(rows[:1]))
    reader.drop_before(1)
    assert list_resident_kilobytes(tmp_path) == []
    assert row == rows[:1]


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_only_small_lookups_keep_files_resident_within_the_budget(tmp_path):
    rows = make_rows(20_000)
    reader, _ = open_store(tmp_path, {})
    reader.write(rows)
    budget = reader.workspace.resident_memory
    budget.most_bytes = max(segment.size_bytes for segment in reader.segments)

    assert finds(reader, rows[:5_000])
    assert not any(list_resident_kilobytes(tmp_path))

    assert finds(reader, rows[:500])
    assert np.count_nonzero(list_resident_kilobytes(tmp_path)) == 1

    reader.drop_before(1)
    assert budget.used_bytes == 0


def test_many_small_reads_get_a_file_decoded(tmp_path):
    rows = make_rows(4_000)
    reader, _ = open_store(tmp_path, upload_rows(rows, open_directory(tmp_path)))
    with count_reads() as reads:
        assert all(finds(reader, rows[row : row + 1]) for row in range(30))
    assert reads.whole_files == 1


def test_absent_key_downloads_no_evicted_object(tmp_path):
    rows = make_rows(10_000)
    bucket = Bucket()
    reader, _ = open_store(tmp_path, upload_rows(rows, bucket.open()), limit=1)
    assert finds(reader, rows[:10])
    bucket.requests.clear()
    assert not len(reader.read(regions_of(make_rows(10, seed=1))))
    assert not bucket.requests


def test_busy_files_are_decoded_once_and_displace_only_stale_ones(tmp_path, monkeypatch):
    rows = make_rows(20_000)
    reader, disk = open_store(tmp_path, upload_rows(rows, open_directory(tmp_path)), limit=900_000)
    with count_reads() as reads:
        assert all(finds(reader, rows[first : first + 500]) for first in range(0, 3_000, 500))
    assert (len(reader.segments), reads.whole_files) == (4, 2)

    monkeypatch.setattr(cache, "STALE_SECONDS", 0)
    with count_reads() as reads:
        assert finds(reader, rows)
    assert reads.whole_files >= 2

    reader.drop_before(1)
    assert disk.used_bytes == disk.indexes.size_bytes == disk.blocks.size_bytes == 0


@pytest.mark.parametrize("seed", range(3))
def test_blocks_give_the_rows_and_counts_of_decoded_files(tmp_path, seed):
    draw = np.random.default_rng(seed)
    rows = with_columns(make_rows(4_001), {SCOPE: 2 * draw.geometric(0.2, 4_001), POSITION: draw.geometric(0.2, 4_001)})
    decoded, _ = open_store(tmp_path, {})
    for changes in (rows[:3_001], rows[3_001:], with_sign(rows[:300], -1)):
        decoded.write(changes)
    compressed, _ = open_store(tmp_path, upload_state(decoded.state(), open_directory(tmp_path)), limit=1)
    with count_reads() as reads:
        for count in (1, 1, 3, 3, 10, 10, 100):
            # They overlap, and some end before they begin.
            regions = Regions(np.sort(draw.geometric(0.1, count)), *draw.integers(12, size=(2, count)))
            assert compressed.count(regions).tolist() == decoded.count(regions).tolist()
            merged = regions[regions.firsts <= regions.lasts].merged()
            assert compressed.read(merged) == decoded.read(merged)
            for direction in (1, -1):
                expected = decoded.shorten(regions, 5, direction).as_array()
                assert np.array_equal(compressed.shorten(regions, 5, direction).as_array(), expected)
    assert reads.files > reads.whole_files == 0


def test_files_without_an_index_are_decoded_once(tmp_path, monkeypatch):
    monkeypatch.setattr(page_writer, "choose_block_rows", lambda *_: None)
    rows = make_rows(10_000)
    reader, _ = open_store(tmp_path, upload_rows(rows, open_directory(tmp_path)))
    with count_reads() as reads:
        assert all(finds(reader, rows[:20]) for _ in range(3))
    assert reads.files == reads.whole_files == len(reader.segments)


def flip_byte(content, place):
    return content[:place] + bytes([content[place] ^ 0xFF]) + content[place + 1 :]


DAMAGES = {
    "page header": lambda content: flip_byte(content, 6),
    "value": lambda content: flip_byte(content, 100),
    "filter": lambda content: flip_byte(content, content.index(b"fluvial2") - 50),
    "index size": lambda content: flip_byte(content, content.index(b"fluvial2") - 5),
    "footer": lambda content: flip_byte(content, -100),
    "footer size": lambda content: flip_byte(content, -5),
    "truncated": lambda content: content[:500],
    "empty": lambda _: b"",
}


@pytest.mark.parametrize("damage", DAMAGES)
def test_damaged_copy_is_replaced_and_damaged_original_is_reported(tmp_path, monkeypatch, damage):
    monkeypatch.setattr(cache, "FREQUENT_SHARE", 0)
    rows = make_rows(1_000).sort_by(SCOPE)
    writer, disk = open_store(tmp_path, {})
    writer.write(rows)
    state = upload_state(writer.state(), open_directory(tmp_path))
    [copy] = disk.folder.path.glob("*.*")
    damaged = DAMAGES[damage](copy.read_bytes())
    copy.write_bytes(damaged)
    assert finds(writer, rows[:1])
    assert disk.misses == 1

    [original] = tmp_path.rglob("*.parquet")
    original.write_bytes(damaged)
    reader, _ = open_store(tmp_path, state)
    with pytest.raises(LostFileError, match="is damaged"):
        finds(reader, rows[:1])


def test_file_with_an_index_is_ordinary_parquet(tmp_path):
    times = 1_000 * np.arange(3_000)
    declared = {"time": pa.array(times, pa.timestamp("us"))} | {f"c{number}": times % 7 for number in range(15)}
    rows = with_columns(make_rows(3_000).sort_by(SCOPE), {POSITION: times, **declared})
    content = compress_with_index(rows, 128)
    (tmp_path / "rows.parquet").write_bytes(content)
    assert pa.table(duckdb.read_parquet(str(tmp_path / "rows.parquet")).select(*declared)) == pa.table(declared)
    file = OpenFile.of_buffer(content)
    assert read_index(file).read_blocks(file, np.array([1])) == rows[128:256]


@pytest.mark.parametrize(
    ("scopes", "step_us", "policy", "has_index"),
    [
        (10, 1, store.MergePolicy(keeps_series_whole=True), False),
        (10, 1, store.MergePolicy(), True),
        (1_000, 1, store.MergePolicy(keeps_series_whole=True), True),
        (1_000, 1, HIDDEN_SERIES, False),
        # Every batch may search a file whose events have the same time, or times from many days.
        (1_000, 0, HIDDEN_SERIES, True),
        (1_000, 3_600_000_000, HIDDEN_SERIES, True),
    ],
)
def test_only_the_series_of_event_tables_have_no_blocks(tmp_path, scopes, step_us, policy, has_index):
    rows = with_columns(make_rows(1_000), {SCOPE: np.arange(1_000) % scopes, POSITION: step_us * np.arange(1_000)})
    writer = store.Store(Workspace(tmp_path, LARGE, LARGE), rows.schema, is_by_time=True, policy=policy)
    writer.write(rows)
    [segment] = writer.segments
    assert (read_index(OpenFile.of_buffer(segment.compress())) is not None) == has_index


@pytest.mark.parametrize("step", [1, 1 << 32])
def test_filter_passes_all_its_numbers_and_few_others(step):
    numbers = step * np.arange(-10_000, 10_000)
    bloom_filter = build_filter(numbers[::2])
    assert may_contain(bloom_filter, numbers[::2]).all()
    assert may_contain(bloom_filter, numbers[1::2]).mean() < 0.01


def test_bits_of_stored_filters_never_change():
    assert build_filter(np.array([-1 << 63, -1, 0, 1, 1 << 40])).tobytes().hex() == "798000674ce58800"


def test_file_without_a_compressed_column_has_an_index():
    rows = make_rows(1_000).sort_by(SCOPE).drop_columns("value")
    file = OpenFile.of_buffer(compress_with_index(rows, 128))
    assert read_index(file).read_blocks(file, np.array([0])) == rows[:128]
