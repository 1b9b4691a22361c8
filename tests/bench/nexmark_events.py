"""Seeded persons, auctions and bids, with the default proportions, hot keys and sizes of github.com/nexmark/nexmark.

Each *round* of 50 events has one new person, then three new auctions, and then 46 bids.
"""

from collections.abc import Iterator, Sequence
from functools import cache

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.columnar.records import I64

SEED = 1
ROUNDS_PER_CHUNK = 2_000
START_MS = 1_780_293_600_000  # 2026-06-01T06:00:00Z
EVENTS_PER_SECOND = 10_000
AUCTIONS_PER_ROUND = 3
EVENTS_PER_ROUND = 50
FIRST_ID = 1_000
SIDE_INPUT_ROWS = 10_000

# One of every so many auctions or persons is the hot one, until the next takes over.
HOT_EVERY = 100
HOT_AUCTION_SHARE = 0.5
HOT_PERSON_SHARE = 0.75
HOT_CHANNEL_SHARE = 0.5
# All other references name one of the newest auctions or persons, or one that is about to be created.
OPEN_AUCTIONS = 100
ACTIVE_PERSONS = 1_000
IDS_AHEAD = 10
HOT_CHANNELS = ("Google", "Facebook", "Baidu", "Apple")
OTHER_CHANNELS = 10_000

# The column `extra` pads records to these mean sizes. A number counts eight bytes; channel and URL come on top.
PERSON_BYTES = 200
AUCTION_BYTES = 500
BID_BYTES = 100

STATES = ("AZ", "CA", "ID", "OR", "WA", "WY")
CITIES = ("Tucson", "Sacramento", "San Diego", "Nampa", "Eugene", "Salem", "Spokane", "Tacoma", "Casper", "Laramie")
FIRST_NAMES = ("Ada", "Boris", "Chen", "Dora", "Emeka", "Farah", "Gustav", "Hana", "Ivan", "Jorge", "Keiko")
LAST_NAMES = ("Alvarez", "Brandt", "Costa", "Dubois", "Eriksen", "Fischer", "Gupta", "Haddad", "Ito")


def generate_events(count: int, events_per_second: int = EVENTS_PER_SECOND) -> Iterator[dict[str, pa.Table]]:
    """Yield the whole rounds among so many events, in chunks by table. The first chunk also has the side input of q13."""
    total_rounds = count // EVENTS_PER_ROUND
    for first in range(0, total_rounds, ROUNDS_PER_CHUNK):
        rng = np.random.default_rng([SEED, 1, first])
        rounds = np.arange(first, min(first + ROUNDS_PER_CHUNK, total_rounds))
        numbers = rounds[:, None] * EVENTS_PER_ROUND + np.arange(EVENTS_PER_ROUND)
        person_ms, auction_ms, bid_ms = np.hsplit(
            START_MS + numbers * 1000 // events_per_second, [1, 1 + AUCTIONS_PER_ROUND]
        )
        yield {
            **({} if first else {"side_input": _list_side_input()}),
            "person": _draw_persons(rng, rounds, person_ms.ravel()),
            "auction": _draw_auctions(rng, rounds, auction_ms.ravel(), events_per_second),
            "bid": _draw_bids(rng, rounds.repeat(bid_ms.shape[1]), bid_ms.ravel()),
        }


def _list_side_input() -> pa.Table:
    ids = pa.array(np.arange(SIDE_INPUT_ROWS))
    return pa.table({"id": ids, "label": ids.cast(pa.string())})


def _draw_persons(rng: np.random.Generator, rounds: I64, times_ms: I64) -> pa.Table:
    count = len(rounds)
    digits = [pc.utf8_lpad(pa.array(part).cast(pa.string()), 4, "0") for part in rng.integers(10_000, size=(4, count))]
    texts = {
        "name": _concatenate(_draw_among(rng, FIRST_NAMES, count), " ", _draw_among(rng, LAST_NAMES, count)),
        "email_address": _concatenate(_draw_words(rng, 7, count), "@", _draw_words(rng, 5, count), ".com"),
        "credit_card": pc.binary_join_element_wise(*digits, " "),
        "city": _draw_among(rng, CITIES, count),
        "state": _draw_among(rng, STATES, count),
    }
    extra = _draw_padding(rng, PERSON_BYTES - 8 - _measure(*texts.values()))
    return pa.table({"id": FIRST_ID + rounds, **texts, "date_time": _as_times(times_ms), "extra": extra})


def _draw_auctions(rng: np.random.Generator, rounds: I64, times_ms: I64, events_per_second: int) -> pa.Table:
    count = len(times_ms)
    names = _draw_words(rng, 20, count)
    descriptions = _draw_words(rng, 100, count)
    initial_bids = _draw_prices(rng, count)
    mean_duration_ms = OPEN_AUCTIONS * EVENTS_PER_ROUND // AUCTIONS_PER_ROUND * 1000 // events_per_second
    return pa.table(
        {
            "id": FIRST_ID + rounds[0] * AUCTIONS_PER_ROUND + np.arange(count),
            "item_name": names,
            "description": descriptions,
            "initial_bid": initial_bids,
            "reserve": initial_bids + _draw_prices(rng, count),
            "date_time": _as_times(times_ms),
            "expires": _as_times(times_ms + 1 + rng.integers(max(2 * mean_duration_ms, 1), size=count)),
            "seller": _draw_ids(rng, rounds.repeat(AUCTIONS_PER_ROUND) + 1, ACTIVE_PERSONS, HOT_PERSON_SHARE),
            "category": rng.integers(10, 15, count),
            "extra": _draw_padding(rng, AUCTION_BYTES - 6 * 8 - _measure(names, descriptions)),
        }
    )


def _draw_bids(rng: np.random.Generator, rounds: I64, times_ms: I64) -> pa.Table:
    count = len(rounds)
    hot_channels = rng.integers(len(HOT_CHANNELS), size=count)
    other_channels = len(HOT_CHANNELS) + rng.integers(OTHER_CHANNELS, size=count)
    channels = _list_channels().take(np.where(rng.random(count) < HOT_CHANNEL_SHARE, hot_channels, other_channels))
    return pa.table(
        {
            "auction": _draw_ids(rng, (rounds + 1) * AUCTIONS_PER_ROUND, OPEN_AUCTIONS, HOT_AUCTION_SHARE),
            # The hot bidder is the person after the hot seller.
            "bidder": _draw_ids(rng, rounds + 1, ACTIVE_PERSONS, HOT_PERSON_SHARE, hot_place=1),
            "price": _draw_prices(rng, count),
            "channel": channels["name"],
            "url": channels["url"],
            "date_time": _as_times(times_ms),
            "extra": _draw_padding(rng, np.full(count, BID_BYTES - 4 * 8)),
        }
    )


@cache
def _list_channels() -> pa.Table:
    """Return the hot channels and then the others, of which nine in ten have an id in their URL."""
    rng = np.random.default_rng([SEED, 0])
    names = [*HOT_CHANNELS, *(f"channel-{number}" for number in range(OTHER_CHANNELS))]
    folders = pc.binary_join_element_wise(*(_draw_words(rng, 5, len(names)) for _ in range(3)), "/")
    has_id = rng.random(len(names)) < 0.9
    has_id[: len(HOT_CHANNELS)] = False
    ids = _concatenate("&channel_id=", pa.array(rng.integers(1 << 31, size=len(names))).cast(pa.string()))
    urls = _concatenate("https://www.example.com/", folders, "/item.htm?query=1", pc.if_else(has_id, ids, ""))
    return pa.table({"name": names, "url": urls})


def _draw_ids(rng: np.random.Generator, existing: I64, recent: int, hot_share: float, hot_place: int = 0) -> I64:
    """Return the hot one or a recent one among so many existing auctions or persons."""
    hot_ids = (existing - 1) // HOT_EVERY * HOT_EVERY + hot_place
    other_ids = rng.integers(np.maximum(existing - recent, 0), existing + IDS_AHEAD)
    return FIRST_ID + np.where(rng.random(len(existing)) < hot_share, hot_ids, other_ids)


def _draw_prices(rng: np.random.Generator, count: int) -> I64:
    """Return cents from one dollar to a million, with equally many of each magnitude."""
    return np.round(10 ** rng.uniform(2, 8, count)).astype(np.int64)


def _draw_among(rng: np.random.Generator, texts: Sequence[str], count: int) -> pa.Array:
    return pa.array(texts).take(rng.integers(len(texts), size=count))


def _draw_words(rng: np.random.Generator, length_limit: int, count: int) -> pa.Array:
    return _draw_letters(rng, rng.integers(3, length_limit, count))


def _draw_padding(rng: np.random.Generator, mean_lengths: I64) -> pa.Array:
    return _draw_letters(rng, np.round(mean_lengths * rng.uniform(0.8, 1.2, len(mean_lengths))).astype(np.int64))


def _draw_letters(rng: np.random.Generator, lengths: I64) -> pa.Array:
    offsets = np.append(0, np.cumsum(lengths)).astype(np.int32)
    letters = rng.integers(ord("a"), ord("z") + 1, offsets[-1], np.uint8)
    return pa.StringArray.from_buffers(len(lengths), pa.py_buffer(offsets), pa.py_buffer(letters))


def _concatenate(*texts: pa.Array | str) -> pa.Array:
    return pc.binary_join_element_wise(*texts, "")


def _measure(*texts: pa.Array) -> I64:
    lengths: I64 = pc.binary_length(_concatenate(*texts)).to_numpy().astype(np.int64)
    return lengths


def _as_times(times_ms: I64) -> pa.Array:
    return pa.array(times_ms * 1000, pa.timestamp("us", "UTC"))
