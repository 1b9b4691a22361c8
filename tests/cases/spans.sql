-- Machines only report changes of their state. A late report divides a span, and changes hours that have no event.
CREATE TABLE states (machine VARCHAR NOT NULL, since TIMESTAMPTZ NOT NULL, state VARCHAR NOT NULL)
WITH (key = 'machine', time = 'since', identity = 'machine, since');

CREATE MATERIALIZED VIEW state_hour AS
WITH spans AS (SELECT machine, state, since, lead(since) OVER (PARTITION BY machine ORDER BY since) AS till FROM states)
SELECT hour, state, sum(epoch(least(till, hour + INTERVAL 1 HOUR)) - epoch(greatest(since, hour))) / 60 AS minutes
FROM spans, unnest(range(time_bucket(INTERVAL 1 HOUR, since), till, INTERVAL 1 HOUR)) AS hours(hour) GROUP BY ALL;
CREATE MATERIALIZED VIEW hours AS PIVOT state_hour ON state IN ('on' AS running, 'off' AS idle) USING sum(minutes) GROUP BY hour;
CREATE MATERIALIZED VIEW bursts AS
SELECT machine, window_start, count(*) AS reports FROM session(states, machine, since, INTERVAL 30 MINUTE) GROUP BY ALL;

INSERT INTO states VALUES
  ('press', '2024-06-01 06:00', 'on'), ('press', '2024-06-01 09:30', 'off'), ('saw', '2024-06-01 07:15', 'on'),
  ('saw', '2024-06-01 08:05', 'on'), ('press', '2024-06-01 06:20', 'off'), ('press', '2024-06-01 06:00', 'on'),
  ('saw', '2024-06-01 07:40', 'off'), ('press', '2024-06-01 07:00', 'on'), ('saw', '2024-06-01 08:30', 'off'),
  ('press', '2024-06-01 09:45', 'on');

EXPECT state_hour VALUES
  ('2024-06-01 06:00', 'off', 40), ('2024-06-01 06:00', 'on', 20), ('2024-06-01 07:00', 'off', 20),
  ('2024-06-01 07:00', 'on', 85), ('2024-06-01 08:00', 'off', 5), ('2024-06-01 08:00', 'on', 85),
  ('2024-06-01 09:00', 'off', 15), ('2024-06-01 09:00', 'on', 30);
EXPECT hours VALUES
  ('2024-06-01 06:00', 20, 40), ('2024-06-01 07:00', 85, 20), ('2024-06-01 08:00', 85, 5), ('2024-06-01 09:00', 30, 15);
EXPECT bursts VALUES
  ('press', '2024-06-01 06:00', 2), ('press', '2024-06-01 07:00', 1), ('press', '2024-06-01 09:30', 2),
  ('saw', '2024-06-01 07:15', 4);
