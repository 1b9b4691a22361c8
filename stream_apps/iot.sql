-- The shipped IoT application: statistics of the readings in the topic iot.readings.
--
-- That topic is the table iot_readings (sensor_id, site, metric, event_time, value, unit, sequence). A reading that is sent
-- twice is stored once, and a late one counts like any other. A row says `final` one minute after the end of its window.

CREATE VIEW sensor_values AS FROM iot_readings WHERE isfinite(value);

-- The value at the rank q * (n - 1), rounded down, in a sorted list.
CREATE MACRO sensor_percentile(sorted, q) AS sorted[floor(q::DOUBLE * (len(sorted) - 1))::BIGINT + 1];

CREATE MACRO sensor_statistics(size) AS TABLE
SELECT sensor_id, metric, window_start, window_start + size AS window_end, count, sum, mean, min, max, first, last, stddev,
       sensor_percentile(sorted, 0.5) AS p50, sensor_percentile(sorted, 0.95) AS p95, sensor_percentile(sorted, 0.99) AS p99,
       window_start + size + INTERVAL 1 MINUTE <= now() AS final
FROM (
    SELECT sensor_id, metric, time_bucket(size, event_time) AS window_start,
           count(*) AS count, sum(value) AS sum, avg(value) AS mean, min(value) AS min, max(value) AS max,
           first(value ORDER BY event_time, sequence, value) AS first, last(value ORDER BY event_time, sequence, value) AS last,
           stddev_pop(value) AS stddev, list_sort(list(value)) AS sorted
    FROM sensor_values GROUP BY ALL
);

CREATE MATERIALIZED VIEW sensor_minute
WITH (key = 'sensor_id, metric', time = 'window_start', bucket = 'day', order = 'window_start DESC') AS
FROM sensor_statistics(INTERVAL 1 MINUTE);

CREATE MATERIALIZED VIEW sensor_hour
WITH (key = 'sensor_id, metric', time = 'window_start', bucket = 'month', order = 'window_start DESC') AS
FROM sensor_statistics(INTERVAL 1 HOUR);

-- One Cassandra partition has a day of all sensors of a site.
CREATE MATERIALIZED VIEW site_day
WITH (key = 'site', time = 'window_start', bucket = 'day', order = 'window_start DESC, sensor_id, metric') AS
SELECT site, sensor_id, metric, window_start, window_start + INTERVAL 24 HOUR AS window_end,
       count, sum, mean, min, max, first, last, stddev, window_start + INTERVAL 24 HOUR + INTERVAL 1 MINUTE <= now() AS final
FROM (
    SELECT site, sensor_id, metric, time_bucket(INTERVAL 24 HOUR, event_time) AS window_start,
           count(*) AS count, sum(value) AS sum, avg(value) AS mean, min(value) AS min, max(value) AS max,
           first(value ORDER BY event_time, sequence, value) AS first, last(value ORDER BY event_time, sequence, value) AS last,
           stddev_pop(value) AS stddev
    FROM sensor_values GROUP BY ALL
);

-- The newest reading of each sensor and metric. window_start is its time.
CREATE MATERIALIZED VIEW sensor_latest WITH (key = 'sensor_id, metric') AS
SELECT sensor_id, metric, event_time AS window_start, event_time + INTERVAL 1 MILLISECOND AS window_end,
       value, unit, site, false AS final
FROM sensor_values
QUALIFY row_number() OVER (PARTITION BY sensor_id, metric ORDER BY event_time DESC, sequence DESC, value DESC) = 1;
