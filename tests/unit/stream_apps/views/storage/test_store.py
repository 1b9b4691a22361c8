"""Stores, regions, reaches and the shuffle agree with plain Python."""

import random
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pyarrow as pa
import pytest

from fluvial.stream_apps.plan.views.nodes import ID, POSITION, SCOPE, SIGN, Access, Reach
from fluvial.stream_apps.views.messages import shuffle
from fluvial.stream_apps.views.nodes import reach as reaches
from fluvial.stream_apps.views.nodes.reach import find_needed
from fluvial.stream_apps.views.storage import page_writer, segments
from fluvial.stream_apps.views.storage import store as stores
from fluvial.stream_apps.views.storage.changes import keys_of, take_rows
from fluvial.stream_apps.views.storage.hashing import LAST
from fluvial.stream_apps.views.storage.kernels import sort_keys
from fluvial.stream_apps.views.storage.page_format import PageFormat, match_positions
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.runs import Page, find_slots
from fluvial.stream_apps.views.storage.workspace import Workspace
from support.dataflows import shared_workspace

SCHEMA = pa.schema(
    {SCOPE: pa.int64(), POSITION: pa.int64(), ID: pa.int64(), SIGN: pa.int8(), "text": pa.large_string()}
)
MINUTE = 60_000_000


@pytest.fixture(params=range(3))
def rng(request, monkeypatch):
    for name, size in {"SEGMENT_BYTES": 2_000, "SMALL_ROWS": 10, "SEALED_ROWS": 40, "MERGE_STEP_BYTES": 1_500}.items():
        monkeypatch.setattr(stores, name, size)
    monkeypatch.setattr(segments, "MOST_BYTES_IN_MEMORY", 1_500)
    return random.Random(request.param)


def change_randomly(rng, model):
    """Change a dict of texts by key, and return the changes."""
    changes = []
    for _ in range(rng.randrange(1, 25)):
        key = (rng.randrange(-1, 2), rng.randrange(-20, 20) * MINUTE, rng.randrange(2))
        if key in model:
            changes.append((*key, -1, model.pop(key)))
        if rng.random() < 0.6:
            model[key] = rng.choice([None, "", "x" * rng.randrange(20)])
            changes.append((*key, 1, model[key]))
    return pa.Table.from_pylist([dict(zip(SCHEMA.names, change, strict=True)) for change in changes], SCHEMA)


def draw_regions(rng):
    regions = [
        (rng.randrange(-1, 3), first * MINUTE, (first + rng.randrange(9)) * MINUTE)
        for first in rng.choices(range(-25, 20), k=8)
    ]
    return Regions(*np.array(regions).T.copy())


def is_inside(regions, key):
    return any(key[0] == scope and first <= key[1] <= last for scope, first, last in regions.as_array().T.tolist())


def list_items(*parts):
    return [((row[SCOPE], row[POSITION], row[ID]), row["text"]) for rows in parts for row in rows.to_pylist()]


@pytest.mark.parametrize("is_by_time", [False, True])
def test_store_equals_a_dict_and_restarts_change_no_count(rng, is_by_time):
    model = {}
    straight = stores.Store(shared_workspace(), SCHEMA, is_by_time=is_by_time)
    state = {}
    for _ in range(25):
        restarted = stores.Store(shared_workspace(), SCHEMA, is_by_time=is_by_time)
        restarted.restore(state)
        changes = change_randomly(rng, model)
        regions = draw_regions(rng).merged()
        for store in (straight, restarted):
            store.write(changes)
            assert list_items(store.read(regions)) == sorted(
                item for item in model.items() if is_inside(regions, item[0])
            )
        assert restarted.count(regions).tolist() == straight.count(regions).tolist()
        assert restarted.row_bytes == straight.row_bytes
        state = restarted.state()

    assert list_items(*straight.scan()) == sorted(model.items())
    scope = Regions(*np.array([[0], [-LAST], [LAST]]))
    parts = list(straight.read_in_parts(scope, 7))
    assert list_items(*parts) == list_items(straight.read(scope))
    assert {len(part) for part in parts[:-1]} == {7}
    straight.compact()
    assert list_items(*(segment.open() for segment in straight.segments)) == sorted(model.items())


def test_serialized_changes_give_the_same_rows_and_runs_as_tables(rng, monkeypatch):
    flat = stores.Store(shared_workspace(), SCHEMA, is_by_time=False)
    monkeypatch.setattr("fluvial.stream_apps.views.storage.page_format.find_flat_schema", lambda _: None)
    general = stores.Store(shared_workspace(), SCHEMA, is_by_time=False)
    model = {}
    for _ in range(40):
        changes = change_randomly(rng, model)
        regions = draw_regions(rng).merged()
        assert flat.write(changes) == general.write(changes)
        assert flat.read(regions) == general.read(regions)
        assert list_statistics(flat) == list_statistics(general)


def list_statistics(store):
    return [[(page.statistics, page.segment.size_bytes) for page in run.pages] for run in store.runs]


def test_small_writes_and_reads_take_no_rows_with_arrow(tmp_path, monkeypatch):
    monkeypatch.delattr("fluvial.stream_apps.views.storage.changes._TAKE")
    store = stores.Store(Workspace(tmp_path, 1 << 30, 1 << 30), SCHEMA, is_by_time=False)
    for position in range(3):
        store.write(make_additions(range(400, 0, -1), [position] * 400))
    assert store.read(Regions(*np.array([[7], [0], [9]])))[POSITION].to_pylist() == [0, 1, 2]


def make_additions(scopes, positions, text="x" * 50):
    count = len(scopes)
    return pa.table([scopes, positions, [0] * count, [1] * count, [text] * count], SCHEMA.names).cast(SCHEMA)


def test_small_write_makes_one_segment_in_memory_and_reads_decode_nothing(tmp_path, monkeypatch):
    workspace = Workspace(tmp_path, 1 << 30, 1 << 30)
    store = stores.Store(workspace, SCHEMA, is_by_time=False)
    regions = Regions(*np.array([[7], [0], [9]]))
    store.write(make_additions(range(3_000), [0] * 3_000))
    store.read(regions)
    written_bytes = workspace.cache.frequent.added_bytes
    store.write(make_additions(range(900), [1] * 900))

    monkeypatch.setattr(page_writer, "Segment", Mock(wraps=segments.Segment))
    store.write(make_additions([7], [2]))
    assert (page_writer.Segment.call_count, workspace.cache.frequent.added_bytes) == (1, written_bytes)
    monkeypatch.delattr(Page, "decode")
    assert store.read(regions)[POSITION].to_pylist() == [0, 1, 2]


@pytest.mark.parametrize(("memory_bytes", "is_in_memory"), [(1 << 30, True), (8 << 20, False)])
def test_small_merge_only_writes_a_file_if_memory_is_scarce(tmp_path, memory_bytes, is_in_memory):
    store = stores.Store(Workspace(tmp_path, memory_bytes, 1 << 30), SCHEMA, is_by_time=False)
    for position in range(4):
        store.write(make_additions(range(600), [position] * 600))
    assert [segment.is_in_memory for segment in store.segments] == [is_in_memory]


@pytest.mark.parametrize("memory_bytes", [0, 1 << 20, 1 << 30])
def test_open_pages_keep_their_budget_and_release_it(tmp_path, memory_bytes):
    workspace = Workspace(tmp_path, memory_bytes, 1 << 30)
    store = stores.Store(workspace, SCHEMA, is_by_time=False)
    for position, count in enumerate((3_000, 10, 10)):
        store.write(make_additions(range(count), [position] * count))
        assert len(store.read(Regions(*np.array([[7], [0], [9]])))) == position + 1
    assert workspace.page_memory.used_bytes <= workspace.page_memory.most_bytes
    del store
    assert (workspace.page_memory.used_bytes, workspace.segment_memory.used_bytes) == (0, 0)


@pytest.mark.parametrize("value", [1.5, "text", True, [1, None], {"member": ["text"]}])
def test_pages_get_the_names_of_their_store(value):
    rows = pa.table({"value": [value, None] * 9})[3:]
    page_format = PageFormat(rows.schema, match_positions)
    for name in ("value", "renumbered"):
        assert page_format.deserialize(segments.serialize_rows(rows.rename_columns([name]))) == rows


@pytest.mark.parametrize("number", [-1, 2])
def test_missing_row_cannot_be_taken(number):
    with pytest.raises(IndexError):
        take_rows(make_additions([0, 1], [0, 0]), np.array([number]))


@pytest.mark.parametrize(
    "access", [Access(before=Reach(rows=1)), Access(before=Reach(distance=2), after=Reach(rows=2))]
)
def test_consecutive_changes_affect_the_same_rows_as_one_region(access, monkeypatch):
    monkeypatch.setattr(reaches, "MANY_CHANGES", 1)
    store = stores.Store(shared_workspace(), SCHEMA, is_by_time=False)
    store.write(make_additions([0, 0, 1, 1, 1], [0, 90, 12, 14, 16]))
    changes = store.write(make_additions([0, 1] * 3, [10, 10, 20, 20, 30, 30]))
    changed = reaches.list_changed(store, access, changes)
    assert changed.scopes.tolist() == [0, 1, 1, 1]
    expected = reaches.find_affected(store, access, Regions.of_sorted(keys_of(changes))).merged()
    assert reaches.find_affected(store, access, changed).merged().as_array().tolist() == expected.as_array().tolist()


def test_united_regions_have_the_same_rows_once(rng):
    keys = [(scope, minute * MINUTE) for scope in range(-2, 4) for minute in range(-26, 30)]
    first = draw_regions(rng)
    second = draw_regions(rng)
    united = first | second
    expected = [is_inside(first, key) or is_inside(second, key) for key in keys]
    assert united.contain(*np.array(keys).T.copy()).tolist() == expected
    assert ((united.lasts - united.firsts) // MINUTE + 1).sum() == sum(expected)


def test_overlapping_positions_share_a_slot(rng):
    for _ in range(300):
        first = rng.randrange(-1 << 40, 1 << 40)
        last = first + rng.getrandbits(rng.randrange(41))
        inside = np.array([rng.choice([first, last, rng.randint(first, last)])])
        assert find_slots(np.array([first]), np.array([last])) & find_slots(inside, inside)


@pytest.mark.parametrize("bits", [2, 20, 63])
def test_many_keys_are_sorted_stably(bits):
    draw = np.random.default_rng(bits)
    scopes = draw.choice(draw.integers(-1 << bits, 1 << bits, 300), 5_000)
    keys = (scopes, *draw.integers(-2, 2, (2, 5_000)))
    assert sort_keys(keys).tolist() == np.lexsort(keys[::-1]).tolist()


@pytest.mark.parametrize("tie_rows", [3, 100, 10_000])
def test_ties_of_any_size_are_sorted_by_their_further_bits_and_keys(tie_rows):
    draw = np.random.default_rng(tie_rows)
    scopes = draw.choice(draw.integers(-1 << 62, 1 << 62, 30_000 // tie_rows), 30_000) + draw.integers(2, size=30_000)
    keys = (scopes, *draw.integers(-2, 2, (2, 30_000)))
    assert sort_keys(keys).tolist() == np.lexsort(keys[::-1]).tolist()


def find_end(positions, start, reach):
    """Return the greatest position that a row at ``start`` reads."""
    later = sorted(position for position in positions if position > start)
    if reach.rows:
        return later[reach.rows - 1] if len(later) >= reach.rows else LAST
    for position in later:
        if position - start <= reach.gap:
            start = position
    return start + reach.distance


def test_reach_ends_at_the_right_neighbour(rng):
    model = {}
    store = stores.Store(shared_workspace(), SCHEMA, is_by_time=False)
    for reach in [Reach(rows=1), Reach(rows=5), Reach(gap=2 * MINUTE), Reach(distance=7)] * 5:
        store.write(change_randomly(rng, model))
        dirty = draw_regions(rng).merged()
        expected = []
        for scope, first, last in dirty.as_array().T.tolist():
            positions = np.array([key[1] for key in model if key[0] == scope])
            expected.append([scope, -find_end(-positions, -first, reach), find_end(positions, last, reach)])
        assert find_needed(store, Access(before=reach, after=reach), dirty).as_array().T.tolist() == expected


def test_shuffled_rows_arrive_once_through_repetitions_and_restarts(rng, monkeypatch):
    monkeypatch.setattr(shuffle, "PIECE_BYTES", 300)
    monkeypatch.setattr(shuffle, "ROWS_PER_STREAM", 6)
    exchange = SimpleNamespace(key=("text",), columns=(SCOPE, POSITION, "text"))
    sent = [change_randomly(rng, {}) for _ in range(4)]
    shuffled = shuffle.ShuffledRecords("topic", {})
    for offset, changes in enumerate(sent):
        shuffled.add(SimpleNamespace(offset=offset), shuffle.partition_changes(exchange, changes, 1))
    records = shuffled._records
    # Each of two senders runs twice, as if beside a former owner.
    writers = [(sender, iter(records)) for sender in (0, 0, 1, 1)] * len(records)
    rng.shuffle(writers)
    received = {0: [], 1: []}
    state = shuffle.Receiver().state()
    for sender, remaining in writers:
        sending, sent_piece = next(remaining)
        position = (sending.offset, sent_piece.sequence)
        piece = shuffle.Piece(0, 0, shuffle.Sender(3, sender), position, sent_piece.is_last, sent_piece.rows, 0)
        receiver = shuffle.Receiver()
        receiver.restore(state)
        received[sender] += [
            segments.deserialize_rows(message.stream).rename_columns([ID, SIGN, *exchange.columns])
            for _, message in receiver.receive([piece]).get(0, ())
        ]
        state = receiver.state()
    assert list_items(*received[0]) == list_items(*received[1]) == list_items(*sent)


@pytest.mark.parametrize("constant_keys", range(4))
@pytest.mark.parametrize("bits", [5, 50, 63])
def test_sort_begins_with_the_first_key_that_varies(constant_keys, bits):
    keys = np.random.default_rng(bits).integers(-1 << bits, 1 << bits, (3, 5_000))
    keys[:constant_keys] = -7
    assert sort_keys(tuple(keys)).tolist() == np.lexsort(keys[::-1]).tolist()


def write_runs(policy, scopes_of_runs):
    store = stores.Store(shared_workspace(), SCHEMA, is_by_time=False, policy=policy)
    for number, scopes in enumerate(scopes_of_runs):
        store.write(
            pa.Table.from_pylist([{SCOPE: scope, POSITION: 0, ID: number, SIGN: 1} for scope in scopes], SCHEMA)
        )
    assert sum(map(len, store.scan())) == sum(map(len, scopes_of_runs))
    return [run.rows for run in store.runs]


def test_growing_scopes_are_not_merged_unlike_repeated_ones(monkeypatch):
    monkeypatch.setattr(stores, "LARGE_BYTES", 1_000)
    policy = stores.MergePolicy(has_ordered_scopes=True)
    assert write_runs(policy, [range(first, first + 600) for first in range(0, 4_000, 500)]) == [600] * 8
    assert write_runs(policy, [range(600)] * 8) == [2_400] * 2


def test_large_merge_can_spare_the_newest_run(monkeypatch):
    monkeypatch.setattr(stores, "LARGE_BYTES", 1_000)
    monkeypatch.setattr(stores, "SEGMENT_BYTES", 50_000)
    policy = stores.MergePolicy(large_merge_factor=10, spares_newest=True)
    assert write_runs(policy, [range(600)] * 11) == [6_000, 600]


@pytest.mark.parametrize("names", [["text"], ["number"], ["text", "number", "optional", "empty"]])
def test_many_rows_are_taken_as_arrow_takes_them(names):
    texts = pa.array(["ä" * (number % 19) for number in range(9_000)], pa.large_string())
    columns = {
        "text": texts,
        "number": np.arange(9_000),
        "optional": texts.take([1, None] * 4_500),
        "empty": texts.take([0] * 9_000),
    }
    rows = pa.table(columns).select(names)[7:]
    numbers = np.concatenate([np.random.default_rng(1).integers(len(rows), size=5_000), np.arange(100, len(rows))])
    for source in (rows, pa.concat_tables([rows[:9], rows[9:]])):
        taken = take_rows(source, numbers)
        taken.validate(full=True)
        assert taken == source.take(numbers)
        assert segments.serialize_rows(taken).size == segments.serialize_rows(source.take(numbers)).size
