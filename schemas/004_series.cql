-- Which series there are: one row per table and key, written by the sink beside the first result row of a key in every hour.
-- Both times are the begin of an hour (of window starts). last_seen is written USING TIMESTAMP that grows with it,
-- first_seen USING TIMESTAMP that falls with it: whatever order writes come in, the latest and the earliest win.
-- Of a million series, a partition of the 16 of a table has 62,500 rows of 2 cells: 125,000 cells, about 6 MB.
-- Only earlier releases have written it: see 007_series_catalogue.cql.
CREATE TABLE IF NOT EXISTS series (
    table_name text,
    shard int,
    series text,
    first_seen timestamp,
    last_seen timestamp,
    PRIMARY KEY ((table_name, shard), series)
) WITH comment = 'Keys of every result table (parts joined by commas), and the hours in which they were first and last seen.';
