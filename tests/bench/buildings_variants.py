"""Further views for ``buildings.sql``. Each has another query, and half of them need a repartition."""

from itertools import count, islice

# Each is used with n = 1, 2, 3 and so on.
QUERIES = {
    "energy": "SELECT device, time_bucket(INTERVAL {n} HOUR, event_time) AS start, sum(power) AS power "
    "FROM readings WHERE power > 500 + 40 * {n} GROUP BY ALL",
    "surges": "SELECT device, event_time, power FROM readings WHERE power >= 999 - {n}",
    "warm": "SELECT device, celsius FROM device_latest WHERE celsius > 20 + {n}",
    "extremes": "SELECT device, min(celsius) AS coldest, max(celsius) AS warmest "
    "FROM readings WHERE power > 50 * {n} GROUP BY ALL",
    "load": "SELECT time_bucket(INTERVAL {n} MINUTE, event_time) AS start, avg(power) AS power "
    "FROM readings GROUP BY ALL",
    "busy": "SELECT hour, count(*) AS devices FROM device_hour WHERE power > 500 * {n} GROUP BY ALL",
    "top_buildings": "SELECT day, building, power FROM building_day "
    "QUALIFY row_number() OVER (PARTITION BY day ORDER BY power DESC, building) <= {n}",
    "near_limit": "SELECT building, count(*) AS devices FROM device_latest JOIN devices USING (device) "
    "WHERE celsius > max_celsius - {n} GROUP BY ALL",
}


def declare_variants(views: int) -> str:
    """Return the statements of so many views."""
    statements = (
        f"CREATE MATERIALIZED VIEW {name}_{n} AS {query.format(n=n)};\n"
        for n in count(1)
        for name, query in QUERIES.items()
    )
    return "".join(islice(statements, views))
