"""A table of which each view of 0.3 stores other columns, one of them in packs. No view reads the plates."""

import random

from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from support.trials.plain_producer import AvroProducer
from support.trials.rides import TOLLS

TABLE = """
CREATE TABLE tolls (gate VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, cents BIGINT, axles BIGINT, plate VARCHAR)
WITH (key = 'gate', time = 'event_time', identity = 'gate, event_time');
"""
VIEWS = """
CREATE MATERIALIZED VIEW gate_hour AS
SELECT gate, date_trunc('hour', event_time) AS hour, sum(cents) AS total FROM tolls GROUP BY ALL;

-- Later versions have another plan for this one.
CREATE MATERIALIZED VIEW gate_axles AS SELECT gate, arg_max(axles, event_time) AS latest FROM tolls GROUP BY ALL;
"""
CHANGED_VIEW = "gate_hour"
# Both the changed and the added view need the columns of both copies.
LATER_VIEWS = (
    VIEWS.replace("sum(cents)", "sum(cents * axles)")
    + "CREATE MATERIALIZED VIEW tariffs AS SELECT axles, sum(cents) AS total FROM tolls GROUP BY ALL;"
)
PLATE_VIEW = "CREATE MATERIALIZED VIEW plates AS SELECT plate, count(*) AS passages FROM tolls GROUP BY ALL;"


class TollProducer(AvroProducer):
    """Sends passages, some of them late or twice."""

    def __init__(self, settings: Settings, catalog: Catalog, rng: random.Random) -> None:
        super().__init__(settings, catalog, {TOLLS: "gate"}, rng)

    def step(self, now_ms: int) -> None:
        rng = self._rng
        vehicle = {"axles": rng.randrange(2, 7), "plate": f"plate-{rng.randrange(50)}"}
        passage = {"gate": f"gate-{rng.randrange(8)}", "event_time": now_ms, "cents": rng.randrange(900)}
        self.send_unreliably(TOLLS, vehicle | passage, 0.1)
