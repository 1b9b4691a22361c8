CREATE TABLE rides (
    rider VARCHAR NOT NULL,
    station VARCHAR NOT NULL,
    ended TIMESTAMPTZ NOT NULL,
    km DOUBLE,
    fare DECIMAL(8, 2)
) WITH (key = 'rider', time = 'ended');

CREATE MATERIALIZED VIEW rider_total AS
SELECT rider, count(*) AS rides, sum(km) AS km, sum(fare) AS paid, max(ended) AS last_ride, max(station) AS station
FROM rides GROUP BY rider;

-- It has a bucket for each month.
CREATE MATERIALIZED VIEW station_hour AS
SELECT station, time_bucket(INTERVAL 1 HOUR, ended) AS hour, count(*) AS rides, sum(fare) AS paid, max(rider) AS rider
FROM rides GROUP BY ALL;

CREATE MATERIALIZED VIEW station_rides WITH (key = 'station', order = 'ended DESC, rider') AS
SELECT station, ended, rider, km, fare FROM rides WHERE station < 's2';
