CREATE TABLE rides (rider VARCHAR NOT NULL, station VARCHAR, fare DECIMAL(10, 2), started TIMESTAMPTZ NOT NULL)
WITH (key = 'rider', time = 'started');

CREATE MATERIALIZED VIEW riders AS
SELECT rider, max(station) AS station, sum(fare) AS fare, max(started) AS started FROM rides GROUP BY rider;
