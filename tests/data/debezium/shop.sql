-- Shop: change data of a database.
CREATE TABLE orders (id BIGINT PRIMARY KEY, customer VARCHAR, country VARCHAR, status VARCHAR, amount DECIMAL(12, 2), ordered TIMESTAMPTZ)
WITH (external = 'shop.public.orders', format = 'debezium');
CREATE TABLE payments (payment_id VARCHAR NOT NULL, order_id BIGINT NOT NULL, event_time TIMESTAMPTZ NOT NULL, amount DECIMAL(12, 2) NOT NULL)
WITH (key = 'order_id', time = 'event_time', identity = 'payment_id');

CREATE MATERIALIZED VIEW revenue AS SELECT status, country, count(*) AS orders, sum(amount) AS revenue FROM orders GROUP BY ALL;
CREATE MATERIALIZED VIEW customer_total AS SELECT customer, sum(amount) AS total FROM orders GROUP BY ALL;

-- An order may be paid in parts, and a payment's clock may be a moment behind.
CREATE MATERIALIZED VIEW underpaid AS
SELECT id, orders.amount, coalesce(sum(payments.amount), 0) AS paid
FROM orders LEFT JOIN payments ON order_id = id AND event_time BETWEEN ordered - INTERVAL 5 SECOND AND ordered + INTERVAL 15 MINUTE
GROUP BY id, orders.amount HAVING paid < orders.amount;
