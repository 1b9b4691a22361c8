"""The input of ``social.sql``, from the macros of ``social-input.sql``."""

from datetime import UTC, datetime
from functools import cached_property
from pathlib import Path

import duckdb
import pyarrow as pa
from application_input import PROBE, History, RowsByTable

MACROS = Path(__file__).with_name("social-input.sql")
LIKES_PER_SECOND = 200
TABLES = ("users", "posts", "likes")


class SocialInput:
    """An `ApplicationInput`. The probe is a user with a country of their own, who keeps liking their own post."""

    declarations = Path(__file__).with_name("social.sql")
    event_table = "likes"
    counters = dict.fromkeys(("user_activity", "post_likes", "author_likes", "post_cards", "country_day"), "likes")
    compression = "zstd"

    @cached_property
    def _database(self) -> duckdb.DuckDBPyConnection:
        return duckdb.connect().execute("SET TimeZone = 'UTC'").execute(MACROS.read_text())

    def list_initial_rows(self) -> RowsByTable:
        return {}

    def draw_events(self, numbers: range, history: History) -> RowsByTable:
        database = self._database
        database.execute(f"SET VARIABLE size = {history.events}")
        database.execute(f'SET VARIABLE "begin" = {history.end_seconds - history.events // LIKES_PER_SECOND}')
        bounds = f"{numbers.start}, {numbers.stop}"
        return {table: database.sql(f"FROM make_{table}({bounds})").to_arrow_table() for table in TABLES}

    def list_probe_matches(self, history: History) -> RowsByTable:
        end = datetime.fromtimestamp(history.end_seconds, UTC)
        user = {"user_id": PROBE, "name": PROBE, "country": PROBE}
        post = {"post_id": PROBE, "author": PROBE, "created_at": end, "text": PROBE, "tags": [PROBE]}
        return {"users": pa.Table.from_pylist([user]), "posts": pa.Table.from_pylist([post])}

    def draw_probes(self, counts: range, history: History) -> pa.Table:
        like = {"user_id": PROBE, "post_id": PROBE, "event_time": datetime.fromtimestamp(history.end_seconds, UTC)}
        return pa.Table.from_pylist([{"like_id": f"{PROBE}-{count}", **like} for count in counts])
