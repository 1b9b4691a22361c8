-- The ordinary questions of a utility about meters and sensors. Both tables have a retention, and no view needs an option for that.

CREATE TABLE water (meter VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, litres BIGINT NOT NULL)
WITH (key = 'meter', time = 'event_time', identity = 'meter, event_time', retention = '90 days');

CREATE TABLE sensors (series VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, value DOUBLE NOT NULL)
WITH (key = 'series', time = 'event_time', identity = 'series, event_time', retention = '30 days');

CREATE MATERIALIZED VIEW water_hour AS
SELECT meter, window_start, sum(increase) AS litres FROM increase(water, meter, event_time, litres, INTERVAL 1 HOUR) GROUP BY ALL;

CREATE MATERIALIZED VIEW water_day AS
SELECT meter, window_start, sum(increase) AS litres, sum(seconds) AS covered
FROM increase(water, meter, event_time, litres, INTERVAL 1 DAY, zone := 'Europe/Madrid') GROUP BY ALL;

CREATE MATERIALIZED VIEW held_hour AS
SELECT series, window_start, weighted_avg(value, seconds) AS mean FROM hold(sensors, series, event_time, INTERVAL 1 HOUR) GROUP BY ALL;

CREATE MATERIALIZED VIEW state_hour AS
SELECT series, window_start, if(value > 18, 'on', 'off') AS state, sum(seconds) AS seconds
FROM hold(sensors, series, event_time, INTERVAL 1 HOUR) WHERE series LIKE '%Setpoint%' GROUP BY ALL;

CREATE MATERIALIZED VIEW quarters AS
FROM resample(sensors, series, event_time, value, INTERVAL 15 MINUTE, method := 'linear') WHERE series LIKE 'Kitchen%';

CREATE MATERIALIZED VIEW sensor_day AS
SELECT series, date_trunc('day', event_time) AS day, quantile_sketch(value) AS sketch FROM sensors GROUP BY ALL;

CREATE MATERIALIZED VIEW p95_month AS
SELECT series, date_trunc('month', day) AS month, sketch_quantile(merge_sketches(sketch), 0.95) AS p95 FROM sensor_day GROUP BY ALL;
