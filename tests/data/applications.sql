-- Fleet: trips and their distance.
CREATE TABLE positions (vehicle VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, lat DOUBLE NOT NULL, lon DOUBLE NOT NULL)
WITH (key = 'vehicle', time = 'event_time', identity = 'vehicle, event_time');

CREATE MATERIALIZED VIEW trips AS
WITH steps AS (
    SELECT *, coalesce(event_time - lag(event_time) OVER w > INTERVAL 5 MINUTE, true) AS is_start,
           111.2 * sqrt(pow(lat - lag(lat) OVER w, 2) + pow((lon - lag(lon) OVER w) * cos(radians(lat)), 2)) AS km
    FROM positions WINDOW w AS (PARTITION BY vehicle ORDER BY event_time)
), numbered AS (
    SELECT *, max(event_time) FILTER (is_start) OVER (PARTITION BY vehicle ORDER BY event_time) AS started FROM steps
)
SELECT vehicle, started, max(event_time) AS ended, sum(km) FILTER (NOT is_start) AS km FROM numbered GROUP BY ALL;

-- Factory: seconds in each state per hour. Machines only send changes, so most hours have no event.
CREATE TABLE states (machine VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, state VARCHAR NOT NULL)
WITH (key = 'machine', time = 'event_time', identity = 'machine, event_time');

CREATE MATERIALIZED VIEW state_hour AS
WITH spans AS (SELECT *, lead(event_time) OVER (PARTITION BY machine ORDER BY event_time) AS till FROM states)
SELECT machine, hour, state, sum(epoch(least(till, hour + INTERVAL 1 HOUR)) - epoch(greatest(event_time, hour))) AS seconds
FROM spans, unnest(range(time_bucket(INTERVAL 1 HOUR, event_time), till, INTERVAL 1 HOUR)) AS u(hour) GROUP BY ALL;

-- Shifts start at 6, 14 and 22 o'clock local time, also after a clock change.
CREATE MATERIALIZED VIEW state_shift AS
SELECT machine, time_bucket(INTERVAL 8 HOUR, hour AT TIME ZONE 'Europe/Berlin', INTERVAL 6 HOUR) AS shift, state, sum(seconds) AS seconds
FROM state_hour GROUP BY ALL;

-- Social: posts are edited and deleted, likes are taken back.
CREATE TABLE posts (post_id VARCHAR PRIMARY KEY, changed TIMESTAMPTZ NOT NULL, is_deleted BOOLEAN NOT NULL, hashtags VARCHAR[])
WITH (version = 'changed', deleted = 'is_deleted');
CREATE TABLE likes (post_id VARCHAR, user_id VARCHAR, changed TIMESTAMPTZ NOT NULL, is_deleted BOOLEAN NOT NULL, PRIMARY KEY (post_id, user_id))
WITH (version = 'changed', deleted = 'is_deleted');

CREATE MATERIALIZED VIEW hashtag_posts AS SELECT hashtag, count(*) AS posts FROM posts, unnest(hashtags) AS u(hashtag) GROUP BY ALL;
CREATE MATERIALIZED VIEW post_likes AS SELECT post_id, count(*) AS likes FROM likes JOIN posts USING (post_id) GROUP BY ALL;
CREATE MATERIALIZED VIEW most_liked AS SELECT * FROM post_likes ORDER BY likes DESC, post_id LIMIT 10;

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
