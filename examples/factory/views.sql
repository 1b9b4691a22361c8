CREATE TABLE states (machine VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, state VARCHAR NOT NULL)
WITH (key = 'machine', time = 'event_time', identity = 'machine, event_time');

-- A state lasts until the next one, and is divided among the hours that it covers.
CREATE MATERIALIZED VIEW state_hour WITH (key = 'machine') AS
SELECT machine, window_start AS hour, state, sum(seconds) AS seconds
FROM hold(states, machine, event_time, INTERVAL 1 HOUR) WHERE state <> 'off' GROUP BY ALL;

-- Shifts start at 6, 14 and 22 o'clock local time, also after a clock change.
CREATE MATERIALIZED VIEW state_shift WITH (key = 'machine', order = 'shift DESC, state', bucket = 'year') AS
SELECT machine, time_bucket(INTERVAL 8 HOUR, hour AT TIME ZONE 'Europe/Berlin', INTERVAL 6 HOUR) AS shift, state, sum(seconds) AS seconds
FROM state_hour GROUP BY ALL;
