-- All-time totals keep the share of their expired events. A repeated event counts once.
CREATE TABLE readings (device VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL, power DOUBLE)
WITH (key = 'device', time = 't', identity = 'device, t', retention = '10000 days');

CREATE MATERIALIZED VIEW totals AS SELECT device, arg_max(t, power) AS peak_time, count(*) AS n FROM readings GROUP BY device;
CREATE MATERIALIZED VIEW levels AS SELECT count(DISTINCT power) AS levels, max(power) AS peak FROM readings;
CREATE MATERIALIZED VIEW best AS SELECT DISTINCT ON (device) device, t, power FROM readings ORDER BY device, power DESC;
CREATE MATERIALIZED VIEW ledger AS SELECT account, sum(units)::BIGINT AS units
FROM (SELECT device AS account, -1 AS units FROM readings UNION ALL SELECT 'grid', 1 FROM readings) GROUP BY account;

INSERT INTO readings VALUES
  ('a', '2024-01-01 10:00', 9), ('b', '2024-01-01 11:00', 1), ('a', '2024-01-01 10:00', 9), ('', '2024-01-02 08:00', 4),
  ('b', '2024-01-03 09:00', 7), ('d', '2024-01-04 23:59', NULL), ('a', '2024-01-06 12:00', 1), ('a', '2024-01-05 12:00', 2),
  ('d', '2024-01-07 00:00', 3), ('b', '2024-01-08 06:00', 7.5), ('b', '2024-01-08 06:00', 7.5), ('a', '2024-01-09 18:00', 4),
  ('e', '2024-01-11 01:00', 2), ('', '2024-01-10 01:00', 5);

EXPECT totals VALUES
  ('', '2024-01-10 01:00', 2), ('a', '2024-01-01 10:00', 4), ('b', '2024-01-08 06:00', 3), ('d', '2024-01-07 00:00', 2),
  ('e', '2024-01-11 01:00', 1);
EXPECT levels VALUES (8, 9);
EXPECT best VALUES
  ('', '2024-01-10 01:00', 5), ('a', '2024-01-01 10:00', 9), ('b', '2024-01-08 06:00', 7.5), ('d', '2024-01-07 00:00', 3),
  ('e', '2024-01-11 01:00', 2);
EXPECT ledger VALUES ('', -2), ('a', -4), ('b', -3), ('d', -2), ('e', -1), ('grid', 12);
