"""Checkpoints: states are restored bit for bit, damage is detected, only changes are written, and old records deleted."""

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from fluvial.base.transport.publisher import ProducerRecord
from fluvial.errors import CheckpointError
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.checkpoints.format import (
    Manifest,
    StoredArray,
    StoredBlock,
    compress_block,
    decode_manifest,
    decompress_block,
    encode_manifest,
)
from fluvial.stream_apps.checkpoints.keys import StateId
from fluvial.stream_apps.checkpoints.snapshots import State, arrays_of
from fluvial.stream_apps.checkpoints.store import CheckpointStats, CheckpointStore, StoredRecord

HERE = StateId("iot.readings", 0, 0)


class Topic:
    """A compacted topic with one partition, and its publisher."""

    def __init__(self) -> None:
        self.records: list[StoredRecord] = []
        self.fails_at = -1

    async def publish_records(self, topic: str, records: Sequence[ProducerRecord]) -> Any:
        for r in records:
            if len(self.records) == self.fails_at:
                raise ConnectionError("the broker is gone")
            assert r.key is not None
            self.records.append(StoredRecord(0, len(self.records), r.key, r.value))
        done = asyncio.get_running_loop().create_future()
        done.set_result(None)
        return done

    def read(self, spans: Mapping[int, tuple[int, int | None]]) -> Iterator[StoredRecord]:
        first, last = spans[0] if spans else (0, -1)
        for r in self.compacted():
            if r.offset >= first and (last is None or r.offset <= last):
                yield r

    def compacted(self) -> list[StoredRecord]:
        newest = {r.key: r.offset for r in self.records}
        return [r for r in self.records if newest[r.key] == r.offset and r.value is not None]

    def change(self, key: bytes, value: bytes | None) -> None:
        self.records = [r._replace(value=value) if r.key == key else r for r in self.records]

    def store(self) -> CheckpointStore:
        return CheckpointStore(KafkaSettings(), "checkpoints", 1, self.read)

    def write(self, store: CheckpointStore, offset: int, state: State) -> CheckpointStats:
        return asyncio.run(store.write(self, HERE, offset, snapshot(state)))  # type: ignore[arg-type]

    def chunks(self) -> list[bytes]:
        return [r.key for r in self.compacted() if r.key.rpartition(b"|")[2].isdigit()]

    def manifests(self) -> list[bytes]:
        return [r.key for r in self.compacted() if b"manifest" in r.key]


def snapshot(state: State) -> dict[str, Any]:
    part = {"fingerprint": "abc", "next_offset": 1, "arrays": state}
    return {"topic": HERE.topic, "records": 7, "ledger": {"p": {"records": 7}}, "components": {"p": part}}


def read_back(topic: Topic) -> tuple[Any, dict[str, Any]] | None:
    found = topic.store().load([HERE])
    if not found:
        return None
    part = found[HERE]["components"]["p"]
    assert part["fingerprint"] == "abc"
    return found[HERE], part["arrays"]


def table(rows: int, salt: int = 0) -> State:
    return {"t": np.arange(rows * 16, dtype=np.int64).reshape(rows, 16) * 7919 + salt, "v": np.full(3, salt / 7)}


def same(a: State, b: Mapping[str, Any]) -> bool:
    return different(a, b) == []


def different(a: State, b: Mapping[str, Any]) -> list[str]:
    """Return the names of the arrays that differ in any bit."""
    one, other = ({n: (v.shape, v.dtype, v.tobytes()) for n, v in x.items()} for x in (arrays_of(a), b))
    return [n for n in one.keys() | other.keys() if one.get(n) != other.get(n)]


@given(st.integers(0, 3000), st.sampled_from([np.int64, np.float64, np.uint8]), st.integers(1, 5), st.booleans())
def test_block_is_restored_unchanged(rows: int, dtype: type[Any], columns: int, shuffled: bool) -> None:
    block = (np.arange(rows * columns).reshape(rows, columns) * 7919 % 251).astype(dtype)
    out = np.empty_like(block)
    decompress_block(compress_block(block, shuffled), out, shuffled)
    assert out.tobytes() == block.tobytes()


MANIFEST = Manifest(
    42, {"ledger": {"p": {"records": 7}}, "n": 1}, {"p": {"t": StoredArray("<i8", (5, 2), True, (StoredBlock(5, 0, 2, "ab"),))}}
)  # fmt: skip


@given(st.data())
def test_damaged_manifest_is_rejected_without_a_crash(data: st.DataObject) -> None:
    packed = bytearray(encode_manifest(MANIFEST))
    assert decode_manifest(bytes(packed)) == MANIFEST
    at = data.draw(st.integers(0, len(packed) - 1))
    if data.draw(st.booleans()):
        packed[at] ^= 1 << data.draw(st.integers(0, 7))
    else:
        del packed[at:]
    with pytest.raises(CheckpointError):
        decode_manifest(bytes(packed))


@given(st.data())
def test_previous_checkpoint_is_used_if_the_newest_is_damaged(data: st.DataObject) -> None:
    topic = Topic()
    store = topic.store()
    older, newer = table(3000, 1), table(3000, 2)
    topic.write(store, 10, older)
    kept = set(topic.chunks())
    topic.write(store, 20, newer)
    key = data.draw(st.sampled_from([*sorted(set(topic.chunks()) - kept), topic.manifests()[1]]))
    value = bytearray(next(r.value for r in topic.compacted() if r.key == key) or b"")
    how = data.draw(st.sampled_from(["missing", "truncated", "flipped", "foreign"]))
    at = data.draw(st.integers(0, len(value) - 1))
    if how == "flipped":
        assume(b"manifest" not in key or at not in (4, 5))  # with another format number, readers stop
        value[at] ^= 1 << data.draw(st.integers(0, 7))
    changed = {"missing": None, "truncated": bytes(value[:at]), "flipped": bytes(value), "foreign": b'{"format": 1}'}
    topic.change(key, changed[how])
    found = read_back(topic)
    assert found is not None
    assert same(older, found[1])


def test_log_is_read_if_both_checkpoints_are_damaged() -> None:
    topic = Topic()
    store = topic.store()
    for offset in (10, 20):
        topic.write(store, offset, table(10, offset))
    for key in topic.manifests():
        topic.change(key, b"?")
    assert read_back(topic) is None


def test_unchanged_state_writes_only_a_manifest() -> None:
    topic = Topic()
    store = topic.store()
    first = topic.write(store, 10, table(20_000))
    before = len(topic.records)
    second = topic.write(store, 20, table(20_000))
    assert first.changed == first.blocks > 15
    assert second.changed == 0
    assert len(topic.records) == before + 1


def test_only_changed_blocks_are_written_again() -> None:
    topic = Topic()
    store = topic.store()
    state = arrays_of(table(20_000))
    topic.write(store, 10, dict(state))
    state["t"][12_345, 3] += 1
    assert topic.write(store, 20, dict(state)).changed == 1
    found = read_back(topic)
    assert found is not None
    assert same(dict(state), found[1])


def test_at_most_two_checkpoints_are_kept() -> None:
    topic = Topic()
    blocks = topic.write(topic.store(), 1, table(20_000)).blocks
    for life in range(5):
        store = topic.store()
        store.load([HERE])
        for turn in range(life + 1):
            topic.write(store, 10 * life + turn + 2, table(20_000, 100 * life + turn))
            assert len(topic.chunks()) <= 2 * blocks
            assert len(topic.manifests()) <= 2 + (turn == 0)


@pytest.mark.parametrize("fails_after", [0, 1, 5, 20, 21])
def test_failed_checkpoint_keeps_the_previous_one_and_is_cleaned_up(fails_after: int) -> None:
    topic = Topic()
    store = topic.store()
    blocks = topic.write(store, 10, table(20_000, 1)).blocks
    assert blocks == 21
    topic.fails_at = len(topic.records) + fails_after
    with pytest.raises(ConnectionError):
        topic.write(store, 20, table(20_000, 2))
    found = read_back(topic)
    assert found is not None
    assert same(table(20_000, 1), found[1])
    topic.fails_at = -1
    for salt in (3, 4):
        topic.write(store, 10 * salt, table(20_000, salt))
    assert len(topic.chunks()) == 2 * blocks
    assert len(topic.manifests()) == 2


def test_former_owner_cannot_damage_checkpoints() -> None:
    topic = Topic()
    zombie, heir = topic.store(), topic.store()
    for offset in (10, 20):
        topic.write(zombie, offset, table(9000, 1))
    heir.load([HERE])
    for offset in (30, 40, 50):
        topic.write(heir, offset, table(9000, offset))
        topic.write(zombie, offset - 15, table(9000, 1))
        found = read_back(topic)
        assert found is not None
        assert same(table(9000, offset), found[1])


def test_returning_owner_does_not_rely_on_deleted_chunks() -> None:
    topic = Topic()
    first, second = topic.store(), topic.store()
    topic.write(first, 10, table(9000))
    second.load([HERE])
    for offset in (20, 30):
        topic.write(second, offset, table(9000))
    topic.write(first, 40, table(9000))
    found = read_back(topic)
    assert found is not None
    assert topic.store().ledgers([HERE]) == {HERE: (40, {"p": {"records": 7}})}


def test_large_block_is_stored_in_pieces() -> None:
    rng, topic = np.random.default_rng(1), Topic()
    big = {"b": rng.integers(0, 1 << 62, (1, 500_000))}
    topic.write(topic.store(), 10, dict(big))
    assert max(len(r.value or b"") for r in topic.records) < 1_000_000
    found = read_back(topic)
    assert found is not None
    assert same(dict(big), found[1])


def test_large_snapshots_are_loaded_a_few_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fluvial.stream_apps.checkpoints.store.LOADED_BYTES", 2 * table(100)["t"].nbytes)
    topic, places = Topic(), [StateId(HERE.topic, partition, 0) for partition in range(4)]
    for place in places[:3]:
        asyncio.run(topic.store().write(topic, place, 1, snapshot(table(100, place.partition))))
    first, second = topic.store().load_in_groups(places)
    assert (list(first), list(second), second[places[3]]) == (places[:2], places[2:], None)
    assert same(table(100, 2), second[places[2]]["components"]["p"]["arrays"])


def test_first_checkpoint_of_a_generation_deletes_the_lower_ones_of_its_partition() -> None:
    topic = Topic()
    new, others = StateId(HERE.topic, 0, 1), [StateId(HERE.topic, 0, 2), StateId(HERE.topic, 1, 0), StateId("t", 0, 0)]
    for place in (*others, HERE):
        asyncio.run(topic.store().write(topic, place, 1, snapshot(table(3))))  # type: ignore[arg-type]
    store = topic.store()
    assert store.load([new]) == {}
    assert read_back(topic) is not None
    asyncio.run(store.write(topic, new, 1, snapshot(table(3))))  # type: ignore[arg-type]
    assert {record.key.decode().rsplit("|", 2)[0] + "|" for record in topic.compacted()} == {
        place.prefix for place in (new, *others)
    }
