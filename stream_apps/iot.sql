-- The shipped IoT application: statistics of the readings in the topic iot.readings.
--
-- That topic is the table iot_readings (sensor_id, site, metric, event_time, value, unit, sequence). A reading that is sent
-- twice is stored once, and a late one counts like any other. A row says `final` one minute after the end of its window.
-- While readings keep arriving, a view with a `lag` writes its other changes once in that time.

CREATE VIEW sensor_values AS FROM iot_readings WHERE isfinite(value);

-- An aggregate: within 1 % of the value at the rank q * (n - 1), rounded down. Its sketch stays small however large n is.
CREATE MACRO sensor_percentile(x, q) AS
least(greatest(sketch_quantile(quantile_sketch(x), (floor(q::DOUBLE * (count(x) - 1)) + 0.5) / count(x)), min(x)), max(x));

CREATE MACRO sensor_statistics(size) AS TABLE
SELECT *, window_end <= now() - INTERVAL 1 MINUTE AS final
FROM (
    SELECT sensor_id, metric, time_bucket(size, event_time) AS window_start, window_start + size AS window_end,
           count(*) AS count, sum(value) AS sum, avg(value) AS mean, min(value) AS min, max(value) AS max,
           first(value ORDER BY event_time, sequence, value) AS first, last(value ORDER BY event_time, sequence, value) AS last,
           stddev_pop(value) AS stddev,
           sensor_percentile(value, 0.5) AS p50, sensor_percentile(value, 0.95) AS p95, sensor_percentile(value, 0.99) AS p99
    FROM sensor_values GROUP BY sensor_id, metric, window_start
);

CREATE MATERIALIZED VIEW sensor_minute
WITH (key = 'sensor_id, metric', time = 'window_start', bucket = 'day', lag = '30 seconds') AS
FROM sensor_statistics(INTERVAL 1 MINUTE);

CREATE MATERIALIZED VIEW sensor_hour
WITH (key = 'sensor_id, metric', time = 'window_start', bucket = 'month', lag = '5 minutes') AS
FROM sensor_statistics(INTERVAL 1 HOUR);

-- One Cassandra partition has a day of all sensors of a site.
CREATE MATERIALIZED VIEW site_day
WITH (key = 'site', time = 'window_start', bucket = 'day', order = 'window_start DESC, sensor_id, metric', lag = '15 minutes') AS
SELECT *, window_end <= now() - INTERVAL 1 MINUTE AS final
FROM (
    SELECT site, sensor_id, metric, time_bucket(INTERVAL 24 HOUR, event_time) AS window_start,
           window_start + INTERVAL 24 HOUR AS window_end,
           count(*) AS count, sum(value) AS sum, avg(value) AS mean, min(value) AS min, max(value) AS max,
           first(value ORDER BY event_time, sequence, value) AS first, last(value ORDER BY event_time, sequence, value) AS last,
           stddev_pop(value) AS stddev
    FROM sensor_values GROUP BY site, sensor_id, metric, window_start
);

-- The newest reading of each sensor and metric. window_start is its time.
CREATE MATERIALIZED VIEW sensor_latest WITH (key = 'sensor_id, metric') AS
SELECT sensor_id, metric, event_time AS window_start, event_time + INTERVAL 1 MILLISECOND AS window_end,
       value, unit, site, false AS final
FROM sensor_values
QUALIFY row_number() OVER (PARTITION BY sensor_id, metric ORDER BY event_time DESC, sequence DESC, value DESC) = 1;
