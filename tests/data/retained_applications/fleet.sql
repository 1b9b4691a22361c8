-- Truck telemetry. After two TimescaleDB applications: Cez99/TimeSeries-Workshop-IoT-Logistics and the IoT case of timescale/tsbs.
CREATE TABLE depots (depot_id INTEGER PRIMARY KEY, name TEXT NOT NULL, lat DOUBLE PRECISION NOT NULL, lon DOUBLE PRECISION NOT NULL);
CREATE TABLE trucks (truck_id INTEGER PRIMARY KEY, fleet TEXT NOT NULL, driver TEXT, model TEXT, capacity_kg DOUBLE PRECISION);
CREATE TABLE telemetry (
    time TIMESTAMPTZ NOT NULL, truck_id INTEGER NOT NULL, lat DOUBLE PRECISION, lon DOUBLE PRECISION,
    speed_kph DOUBLE PRECISION, engine_c DOUBLE PRECISION, fuel_pct DOUBLE PRECISION, cargo_kg DOUBLE PRECISION
) WITH (key = 'truck_id', time = 'time', identity = 'truck_id, time', retention = '30 days');

CREATE MACRO km(lat1, lon1, lat2, lon2) AS
    12742 * asin(sqrt(pow(sin(radians(lat2 - lat1) / 2), 2) + cos(radians(lat1)) * cos(radians(lat2)) * pow(sin(radians(lon2 - lon1) / 2), 2)));

CREATE MACRO crosses(x, y, a, b) AS
    (a[2] > y) <> (b[2] > y) AND x < a[1] + (b[1] - a[1]) * (y - a[2]) / nullif(b[2] - a[2], 0);
CREATE MACRO in_polygon(x, y, corners) AS
    len(list_filter(corners, lambda corner, i: crosses(x, y, corner, corners[i % len(corners) + 1]))) % 2 = 1;

CREATE MATERIALIZED VIEW truck_now WITH (key = 'fleet') AS
SELECT t.fleet, t.truck_id, t.driver, p.time, p.lat, p.lon, p.fuel_pct
FROM trucks t JOIN LATERAL (SELECT * FROM telemetry r WHERE r.truck_id = t.truck_id ORDER BY time DESC LIMIT 1) p ON true;

CREATE MATERIALIZED VIEW speed_day WITH (key = 'truck_id', order = 'day DESC') AS
SELECT truck_id, time_bucket('1 day', time) AS day, round(avg(speed_kph)::numeric, 2) AS avg_kph, max(speed_kph) AS max_kph,
       percentile_cont(0.95) WITHIN GROUP (ORDER BY engine_c) AS engine_p95, count(*) AS readings
FROM telemetry GROUP BY 1, 2;

CREATE MATERIALIZED VIEW distance_day WITH (key = 'truck_id', order = 'day DESC') AS
WITH legs AS (
    SELECT truck_id, time, km(lag(lat) OVER w, lag(lon) OVER w, lat, lon) AS leg
    FROM telemetry WINDOW w AS (PARTITION BY truck_id ORDER BY time)
)
SELECT truck_id, time_bucket('1 day', time) AS day, coalesce(sum(leg), 0) AS km FROM legs GROUP BY 1, 2;

CREATE MATERIALIZED VIEW load_day WITH (key = 'fleet', order = 'day DESC') AS
SELECT fleet, model, time_bucket('1 day', time) AS day, avg(cargo_kg / capacity_kg) AS load_factor, count(DISTINCT truck_id) AS trucks
FROM telemetry JOIN trucks USING (truck_id) GROUP BY ALL;

CREATE MATERIALIZED VIEW near_depot AS
WITH newest AS (SELECT DISTINCT ON (truck_id) truck_id, time, lat, lon FROM telemetry ORDER BY truck_id, time DESC)
SELECT d.name, n.truck_id, km(n.lat, n.lon, d.lat, d.lon) AS km
FROM newest n JOIN depots d ON km(n.lat, n.lon, d.lat, d.lon) < 25
WHERE n.time > now() - INTERVAL '1 hour';

CREATE MATERIALIZED VIEW fence_entries AS
WITH marked AS (
    SELECT truck_id, time,
           in_polygon(lon, lat, [[-122.5, 47.4], [-122.5, 47.8], [-122.1, 47.7], [-122.2, 47.4]]) AS inside
    FROM telemetry
)
SELECT truck_id, time FROM marked QUALIFY inside AND NOT coalesce(lag(inside) OVER (PARTITION BY truck_id ORDER BY time), false);

CREATE MATERIALIZED VIEW stint_day AS
WITH slots AS (SELECT truck_id, time_bucket('10 minutes', time) AS slot, avg(speed_kph) > 5 AS moving FROM telemetry GROUP BY 1, 2),
flips AS (SELECT * FROM slots QUALIFY moving <> lag(moving) OVER (PARTITION BY truck_id ORDER BY slot)),
stints AS (SELECT truck_id, moving, slot AS began, lead(slot) OVER (PARTITION BY truck_id ORDER BY slot) AS ended FROM flips)
SELECT driver, time_bucket('1 day', began) AS day, avg(ended - began) AS typical_stint
FROM stints JOIN trucks USING (truck_id) WHERE moving GROUP BY ALL;

CREATE MATERIALIZED VIEW needs_rest WITH (alert = true, severity = 'critical', key = 'truck_id', value = 'slots') AS
SELECT truck_id, driver, count(*) AS slots
FROM (SELECT truck_id, time_bucket('10 minutes', time) AS slot FROM telemetry
      WHERE time > now() - INTERVAL '4 hours' GROUP BY 1, 2 HAVING avg(speed_kph) > 1) JOIN trucks USING (truck_id)
GROUP BY ALL HAVING count(*) > 22;

CREATE MATERIALIZED VIEW low_fuel WITH (alert = true, key = 'truck_id', value = 'fuel_pct') AS
SELECT truck_id, driver, fuel_pct FROM truck_now WHERE fuel_pct < 10;

CREATE MATERIALIZED VIEW silent WITH (alert = true, key = 'truck_id') AS
SELECT t.truck_id, max(r.time) AS last_seen
FROM trucks t LEFT JOIN telemetry r USING (truck_id)
GROUP BY t.truck_id HAVING max(r.time) IS NULL OR now() - max(r.time) > INTERVAL '15 minutes';

CREATE VIEW silent_now AS SELECT truck_id, last_seen, now() - last_seen AS silent_for FROM silent;
