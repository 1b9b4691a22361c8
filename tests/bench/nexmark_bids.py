"""Seeded bids with the proportions of Nexmark.

Of 50 events, one is a new person, three are new auctions, and 46 are bids. Only the bids are generated, because the queries read
nothing else; the other events decide which persons and auctions exist.
"""

from collections.abc import Iterator

import numpy as np

from fluvial.columnar.columns import longs
from fluvial.columnar.records import I64, Column, Spans
from fluvial.producers.simulation import random_generator

SEED, CHUNK = 1, 100_000
START_MS = 1_780_293_600_000  # 2026-06-01T06:00:00Z
EVENTS_PER_MS = 10
PERSONS, AUCTIONS, BIDS = 1, 3, 46
FIRST_ID = 1_000
HOT_AUCTION_SHARE, HOT_BIDDER_SHARE = 0.5, 0.75
# The first of every so many new auctions or persons is the hot one, until the next takes over.
HOT_EVERY = 100
# The other bids go to the newest auctions, come from the newest persons, or name one that is about to be created.
OPEN_AUCTIONS, ACTIVE_PERSONS, IDS_AHEAD = 100, 1_000, 10
# With four numbers of eight bytes, a bid has 100 bytes on average.
PADDING_FROM, PADDING_TO = 54, 82


def generate_bids(count: int) -> Iterator[dict[str, Column]]:
    """Yield bids in chunks, in the order of their times."""
    for first in range(0, count, CHUNK):
        draw = random_generator(SEED, 0, first // CHUNK)
        cycle, place = np.divmod(np.arange(first, min(first + CHUNK, count)), BIDS)
        event = cycle * (PERSONS + AUCTIONS + BIDS) + PERSONS + AUCTIONS + place
        lengths = draw.integers(PADDING_FROM, PADDING_TO + 1, len(event))
        letters = draw.integers(ord("a"), ord("z") + 1, int(lengths.sum()), np.uint8)
        yield {
            "auction": longs(_choose(draw, (cycle + 1) * AUCTIONS, OPEN_AUCTIONS, HOT_AUCTION_SHARE)),
            "bidder": longs(_choose(draw, (cycle + 1) * PERSONS, ACTIVE_PERSONS, HOT_BIDDER_SHARE)),
            "price": longs(np.round(100 * 10 ** (6 * draw.random(len(event)))).astype(np.int64)),
            "event_time": longs(START_MS + event // EVENTS_PER_MS),
            "extra": Spans(letters, np.cumsum(lengths) - lengths, lengths),
        }


def _choose(draw: np.random.Generator, existing: I64, recent: int, hot_share: float) -> I64:
    """Return the id of the hot one or of a recent one among the ``existing`` auctions or persons."""
    hot = (existing - 1) // HOT_EVERY * HOT_EVERY
    other = draw.integers(np.maximum(existing - recent, 0), existing + IDS_AHEAD)
    return FIRST_ID + np.where(draw.random(len(existing)) < hot_share, hot, other)
