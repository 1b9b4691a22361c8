"""The Nexmark queries that fluvial can express."""

from datetime import timedelta
from pathlib import Path

from fluvial import (
    Computed,
    Count,
    Declaration,
    Hopping,
    Lookup,
    Max,
    MaxBy,
    Mean,
    Min,
    Pipeline,
    Session,
    Sum,
    Top,
    Topic,
    Tumbling,
)

BIDS = Topic("nexmark.bids", event="nexmark.Bid", key="auction")
TEN_SECONDS, LATENESS = timedelta(seconds=10), timedelta(seconds=4)

# The auction with the most bids in the last ten seconds, every two seconds.
Q5 = Pipeline(
    source=BIDS,
    computed=(Computed("item", "string", lambda bids: bids["auction"].astype(str)),),
    key=(),
    window=Hopping(TEN_SECONDS, timedelta(seconds=2)),
    lateness_ms=LATENESS,
    aggregates={"hottest": Top("item", 1)},
    table="q5",
)
# The highest bid of every ten seconds.
Q7 = Pipeline(
    source=BIDS,
    key=(),
    window=Tumbling(TEN_SECONDS),
    lateness_ms=LATENESS,
    aggregates={"price": Max("price"), "auction": MaxBy("auction", by="price"), "bidder": MaxBy("bidder", by="price")},
    table="q7",
)
# The number of bids in each session of a bidder.
Q11 = Pipeline(
    source=BIDS,
    key="bidder",
    window=Session(TEN_SECONDS),
    lateness_ms=LATENESS,
    aggregates={"bids": Count()},
    table="q11",
)
# The bids of each day, by the value that a side input has for their auction.
SIDE_INPUT = Lookup("side_input", key="auction", fields={"label": "string"})
Q13 = Pipeline(
    source=BIDS,
    join=SIDE_INPUT,
    key="label",
    window=Tumbling(timedelta(days=1)),
    lateness_ms=LATENESS,
    aggregates={"bids": Count(), "sum_price": Sum("price")},
    table="q13",
)
# The statistics of each auction and day. An auction ends, so it has no clock of its own.
Q17 = Pipeline(
    source=BIDS,
    key="auction",
    window=Tumbling(timedelta(days=1)),
    time="partition",
    lateness_ms=LATENESS,
    aggregates={
        "bids": Count(),
        "low_bids": Count(where=lambda bids: bids["price"] < 10_000),
        "middle_bids": Count(where=lambda bids: (bids["price"] >= 10_000) & (bids["price"] < 1_000_000)),
        "high_bids": Count(where=lambda bids: bids["price"] >= 1_000_000),
        "min_price": Min("price"),
        "max_price": Max("price"),
        "mean_price": Mean("price"),
        "sum_price": Sum("price"),
    },
    table="q17",
)
DECLARATION = Declaration((Q5, Q7, Q11, Q13, Q17), schema_dir=Path(__file__).parent)
