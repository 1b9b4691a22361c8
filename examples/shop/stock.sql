-- The table "stock" of the shop's database, as Debezium sends it. An update replaces its row, so nothing counts twice.
CREATE TABLE stock (store VARCHAR, item VARCHAR, pieces INTEGER, price DECIMAL(8, 2), PRIMARY KEY (store, item))
WITH (external = 'example-stock', format = 'debezium');

CREATE MATERIALIZED VIEW stock_value AS
SELECT store, count(*) AS items, sum(pieces * price) AS worth FROM stock GROUP BY ALL;
