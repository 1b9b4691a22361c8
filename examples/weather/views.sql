-- Observations expire after a year. The views keep their hours.
CREATE TABLE observations (
    station VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, sequence BIGINT NOT NULL,
    temperature DOUBLE, humidity DOUBLE, wind_speed DOUBLE, wind_direction DOUBLE
) WITH (key = 'station', time = 'event_time', identity = 'station, event_time, sequence', retention = '1 year');

CREATE MATERIALIZED VIEW station_hour WITH (order = 'window_start DESC') AS
SELECT station, date_trunc('hour', event_time) AS window_start, count(*) AS observations,
       avg(temperature) AS temperature, max(temperature) AS high, avg(humidity) AS humidity, max(wind_speed) AS gust,
       -- The mean of 350 and 10 degrees is 0, not 180.
       (round(degrees(atan2(sum(sin(radians(wind_direction))), sum(cos(radians(wind_direction)))))) + 360) % 360 AS direction
FROM observations GROUP BY ALL;

-- The mean of all observations, not of the stations' means.
CREATE MATERIALIZED VIEW fleet_hour AS
WITH hours AS (
    SELECT station, date_trunc('hour', event_time) AS window_start,
           sum(temperature) AS total, count(temperature) AS measured, max(temperature) AS high
    FROM observations GROUP BY ALL
)
SELECT window_start, count(*) AS stations, sum(total) / sum(measured) AS temperature,
       (list(station ORDER BY high DESC, station) FILTER (high IS NOT NULL))[:5] AS hottest
FROM hours GROUP BY ALL;

CREATE MATERIALIZED VIEW station_latest AS
SELECT station, event_time AS window_start, temperature, humidity, wind_speed FROM observations
QUALIFY row_number() OVER (PARTITION BY station ORDER BY event_time DESC, sequence DESC) = 1;
