-- The ordinary questions about posts that can be edited and deleted, and that expire. No view needs an option for that.

CREATE TABLE posts (post_id VARCHAR PRIMARY KEY, author VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, text VARCHAR)
WITH (time = 'event_time', retention = '35 days');

CREATE MATERIALIZED VIEW trending WITH (order = 'posts DESC, tag') AS
SELECT tag, count(*) AS posts FROM posts, unnest(hashtags(text)) AS tags(tag)
WHERE event_time > now() - INTERVAL 1 DAY GROUP BY tag ORDER BY posts DESC, tag LIMIT 10;

CREATE MATERIALIZED VIEW users_day AS
SELECT date_trunc('day', event_time) AS day, distinct_sketch(author) AS authors, count(*) AS posts FROM posts GROUP BY ALL;

CREATE MATERIALIZED VIEW users_month AS
SELECT date_trunc('month', day) AS month, sketch_count(merge_sketches(authors)) AS users FROM users_day GROUP BY ALL;

CREATE MATERIALIZED VIEW visits AS
SELECT author, window_start, count(*) AS posts FROM session(posts, author, event_time, INTERVAL 30 MINUTE) GROUP BY ALL;
