CREATE TABLE temperatures (fridge VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, celsius DOUBLE NOT NULL)
WITH (key = 'fridge', time = 'event_time', identity = 'fridge, event_time');

CREATE TABLE fridges (fridge VARCHAR PRIMARY KEY, max_celsius DOUBLE NOT NULL);

-- The fridges whose newest readings have all been above their own limit, for at least 15 minutes.
CREATE MATERIALIZED VIEW too_warm
WITH (alert = true, severity = 'critical', key = 'fridge', value = 'celsius', bound = 'max_celsius') AS
WITH latest AS (
    SELECT fridge, max_celsius, max(event_time) AS newest,
           coalesce(max(event_time) FILTER (celsius <= max_celsius), 'epoch') AS last_cold
    FROM temperatures JOIN fridges USING (fridge) GROUP BY ALL
)
SELECT latest.fridge, event_time AS since, celsius, max_celsius
FROM latest ASOF JOIN temperatures AS first_warm ON latest.fridge = first_warm.fridge AND last_cold < event_time
WHERE newest >= event_time + INTERVAL 15 MINUTE;

CREATE MATERIALIZED VIEW fridge_day WITH (order = 'day DESC') AS
SELECT fridge, event_time::DATE AS day, count(*) AS readings, count(*) FILTER (celsius > max_celsius) AS warm, max(celsius) AS highest
FROM temperatures JOIN fridges USING (fridge) GROUP BY ALL;

-- A fridge appears here after half an hour without a reading.
CREATE MATERIALIZED VIEW silent AS
SELECT fridge, max(event_time) AS seen FROM temperatures GROUP BY fridge HAVING seen < now() - INTERVAL 30 MINUTE;

-- Cassandra keeps the hours for five years, and the days for ever.
CREATE MATERIALIZED VIEW fridge_hour WITH (bucket = 'year', retention = '5 years') AS
SELECT fridge, date_trunc('hour', event_time) AS hour, max(celsius) AS highest FROM temperatures GROUP BY ALL;
