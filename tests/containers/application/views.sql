-- A view that joins a topic of office.py with a changing table, and groups by another key.
CREATE TABLE tenants (room VARCHAR PRIMARY KEY, tenant VARCHAR, removed BOOLEAN) WITH (deleted = 'removed');

CREATE MATERIALIZED VIEW tenant_noise AS
SELECT tenant, count(*) AS readings, median(value) AS typical
FROM room_readings JOIN tenants USING (room) GROUP BY ALL;
