-- Wikipedia's feed of edits. After RisingWave's demos wikipedia_monitoring (risingwavelabs/awesome-stream-processing) and "hot hashtags".
CREATE TABLE edits (time TIMESTAMPTZ NOT NULL, channel VARCHAR NOT NULL, page VARCHAR NOT NULL, editor VARCHAR NOT NULL,
                    comment VARCHAR, is_robot BOOLEAN, delta INTEGER)
WITH (key = 'page', time = 'time', identity = 'page, channel, editor, time', retention = '7 days');
CREATE TABLE editors (editor VARCHAR PRIMARY KEY, registered TIMESTAMPTZ, gender VARCHAR, blocked BOOLEAN NOT NULL DEFAULT false);
CREATE TABLE watchlist (watcher VARCHAR, page VARCHAR, PRIMARY KEY (watcher, page));

CREATE MATERIALIZED VIEW human_edits WITH (on_expiry = 'freeze') AS
SELECT e.time, e.channel, e.page, e.editor, e.delta, u.registered, coalesce(u.gender, 'unknown') AS gender
FROM edits e LEFT JOIN editors u USING (editor) WHERE NOT e.is_robot AND NOT coalesce(u.blocked, false);

CREATE MATERIALIZED VIEW cohort_minute AS
SELECT time_bucket(INTERVAL '1 minute', time) AS minute, count(*) AS edits, count(*) FILTER (gender = 'unknown') AS by_unknown,
       count(*) FILTER (registered > time - INTERVAL '30 days') AS by_newcomers
FROM human_edits GROUP BY 1;

CREATE MATERIALIZED VIEW channel_day WITH (key = 'channel', order = 'day DESC') AS
SELECT channel, time::DATE AS day, count(*) AS edits, approx_count_distinct(editor) AS editors, avg(is_robot::INT) AS robot_share
FROM edits GROUP BY ALL;

CREATE MATERIALIZED VIEW hot_links AS
SELECT lower(link) AS link, count(*) AS mentions
FROM (SELECT unnest(regexp_extract_all(comment, '\[\[([^\]|]+)', 1)) AS link FROM edits WHERE time > now() - INTERVAL '1 hour')
GROUP BY 1 ORDER BY mentions DESC LIMIT 10;

CREATE MATERIALIZED VIEW trending_rows WITH (key = 'channel') AS
SELECT channel, page, time FROM edits WHERE time > now() - INTERVAL '1 day' AND NOT is_robot;

CREATE VIEW trending AS
WITH scored AS (
    SELECT channel, page, sum(exp(-epoch(now() - time) / 3600)) AS score
    FROM trending_rows GROUP BY ALL
)
SELECT *, row_number() OVER (PARTITION BY channel ORDER BY score DESC, page) AS place FROM scored QUALIFY place <= 10;

CREATE MATERIALIZED VIEW editor_totals AS
SELECT editor, count(*) AS edits, count(DISTINCT page) AS pages, min(time) AS first_edit, arg_max(page, time) AS last_page
FROM edits GROUP BY editor;

CREATE MATERIALIZED VIEW editor_visits WITH (key = 'editor', order = 'began DESC') AS
WITH gaps AS (SELECT editor, time, coalesce(time - lag(time) OVER (PARTITION BY editor ORDER BY time) > INTERVAL '30 minutes', true) AS fresh FROM edits),
numbered AS (SELECT *, sum(fresh::INT) OVER (PARTITION BY editor ORDER BY time) AS visit FROM gaps)
SELECT editor, min(time) AS began, max(time) AS ended, count(*) AS edits FROM numbered GROUP BY editor, visit;

CREATE MATERIALIZED VIEW home_feed WITH (key = 'watcher', order = 'time DESC') AS
SELECT w.watcher, e.time, e.channel, e.page, e.editor, e.comment
FROM watchlist w JOIN edits e USING (page) WHERE e.editor <> w.watcher
QUALIFY row_number() OVER (PARTITION BY w.watcher ORDER BY e.time DESC) <= 50;

CREATE MATERIALIZED VIEW edit_war WITH (alert = true, key = 'channel, page', value = 'edits') AS
SELECT channel, page, count(*) AS edits, string_agg(DISTINCT editor, ', ') AS editors
FROM edits WHERE time > now() - INTERVAL '2 hours' AND NOT is_robot
GROUP BY ALL HAVING count(*) >= 4 AND count(DISTINCT editor) >= 2;
