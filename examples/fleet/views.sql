CREATE TABLE positions (vehicle VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, lat DOUBLE NOT NULL, lon DOUBLE NOT NULL)
WITH (key = 'vehicle', time = 'event_time', identity = 'vehicle, event_time');

-- A trip ends when a vehicle sends nothing for more than five minutes.
CREATE MATERIALIZED VIEW trips WITH (order = 'started DESC', bucket = 'year') AS
WITH steps AS (
    SELECT *, coalesce(event_time - lag(event_time) OVER w > INTERVAL 5 MINUTE, true) AS is_start,
           111.2 * sqrt(pow(lat - lag(lat) OVER w, 2) + pow((lon - lag(lon) OVER w) * cos(radians(lat)), 2)) AS km
    FROM positions WINDOW w AS (PARTITION BY vehicle ORDER BY event_time)
), numbered AS (
    SELECT *, max(event_time) FILTER (is_start) OVER (PARTITION BY vehicle ORDER BY event_time) AS started FROM steps
)
SELECT vehicle, started, max(event_time) AS ended, round(sum(km) FILTER (NOT is_start), 2) AS km
FROM numbered GROUP BY ALL;

CREATE MATERIALIZED VIEW vehicle_day WITH (order = 'day DESC') AS
SELECT vehicle, started::DATE AS day, count(*) AS trips, round(sum(km), 2) AS km FROM trips GROUP BY ALL;
