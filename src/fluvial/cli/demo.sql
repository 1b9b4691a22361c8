-- A table whose rows change.
CREATE TABLE sensors (sensor_id VARCHAR PRIMARY KEY, building VARCHAR, removed BOOLEAN)
WITH (deleted = 'removed');

-- iot_readings is the table of the topic iot.readings, which comes with fluvial.
CREATE MATERIALIZED VIEW building_hour AS
SELECT building, date_trunc('hour', event_time) AS hour, count(DISTINCT sensor_id) AS sensors,
       count(*) AS readings, median(value) AS typical, max(value) AS peak
FROM iot_readings JOIN sensors USING (sensor_id)
WHERE metric = 'temperature' GROUP BY ALL;

-- A view with a clock.
CREATE TABLE heartbeats (device VARCHAR NOT NULL, sent_at TIMESTAMPTZ NOT NULL) WITH (key = 'device', time = 'sent_at');

CREATE MATERIALIZED VIEW offline AS
SELECT device, max(sent_at) AS seen FROM heartbeats GROUP BY device HAVING seen < now() - INTERVAL 10 MINUTE;
