-- A change of a customer also moves the expired orders of that customer.
CREATE TABLE orders (customer VARCHAR NOT NULL, placed TIMESTAMPTZ NOT NULL, cents INTEGER NOT NULL)
WITH (key = 'customer', time = 'placed', retention = '10000 days');
CREATE TABLE customers (customer VARCHAR PRIMARY KEY, city VARCHAR, has_left BOOLEAN) WITH (deleted = 'has_left');

CREATE MATERIALIZED VIEW spent AS SELECT customer, sum(cents)::BIGINT AS cents FROM orders GROUP BY customer;
CREATE MATERIALIZED VIEW city_sales AS
SELECT city, sum(cents)::BIGINT AS cents FROM customers LEFT JOIN spent USING (customer) GROUP BY city;
CREATE MATERIALIZED VIEW typical_order WITH (on_expiry = 'keep') AS
SELECT city, median(cents) AS cents FROM orders JOIN customers USING (customer) GROUP BY city;
CREATE MATERIALIZED VIEW strangers WITH (alert = true, key = 'customer', value = 'cents') AS
SELECT customer, cents FROM spent ANTI JOIN customers USING (customer);

-- The table has no identity, so a record that is read twice would count twice.
INSERT INTO orders VALUES
  ('ada', '2024-01-01 09:00', 1), ('bob', '2024-01-01 10:00', 2), ('ada', '2024-01-02 09:00', 4), ('cy', '2024-01-03 09:00', 8),
  ('dee', '2024-01-04 09:00', 16), ('ada', '2024-01-06 09:00', 32), ('bob', '2024-01-05 09:00', 64), ('eve', '2024-01-07 09:00', 128),
  ('cy', '2024-01-08 09:00', 256), ('ada', '2024-01-09 09:00', 512), ('ada', '2024-01-09 09:00', 512);
INSERT INTO customers VALUES
  ('ada', 'Oslo', false), ('bob', 'Oslo', false), ('fay', NULL, false), ('cy', 'Rome', false), ('ada', 'Rome', false),
  ('bob', NULL, true), ('dee', '', false), ('bob', 'Bern', false), ('cy', NULL, true), ('ada', 'Bern', false), ('dee', 'Oslo', false);

EXPECT spent VALUES ('ada', 1061), ('bob', 66), ('cy', 264), ('dee', 16), ('eve', 128);
EXPECT city_sales VALUES ('Bern', 1127), ('Oslo', 16), (NULL, NULL);
EXPECT typical_order VALUES ('Bern', 32), ('Oslo', 16);
EXPECT strangers VALUES ('cy', 264), ('eve', 128);
