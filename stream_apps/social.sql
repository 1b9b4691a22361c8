-- The shipped social application: counts and trends of the posts in the topic social.posts.
--
-- That topic is the table social_posts (post_id, author_id, network, event_time, text, language, hashtags, reply_to), and
-- social.deletions is social_deletions. A row says `final` one minute after the end of its window.
-- While posts keep arriving, each view writes its other changes once per `lag`.

-- A deleted account is one deletion whose post_id ends in /*.
CREATE VIEW current_posts AS
SELECT network, author_id, event_time, hashtags FROM social_posts AS post
WHERE NOT EXISTS (FROM social_deletions AS gone WHERE gone.network = post.network AND gone.post_id = post.post_id)
  AND NOT EXISTS (FROM social_deletions AS gone WHERE gone.author_id = post.author_id AND ends_with(gone.post_id, '/*'));

CREATE VIEW hashtag_uses AS SELECT network, author_id, event_time, unnest(list_distinct(hashtags)) AS hashtag FROM current_posts;

CREATE MACRO has_ended(window_end) AS window_end + INTERVAL 1 MINUTE <= now();

CREATE MATERIALIZED VIEW network_minute
WITH (key = 'network', time = 'window_start', bucket = 'day', lag = '10 seconds') AS
SELECT network, window_start, window_end, count(*) AS count, count(DISTINCT author_id) AS "distinct", has_ended(window_end) AS final
FROM tumble(current_posts, event_time, INTERVAL 1 MINUTE) GROUP BY network, window_start, window_end;

CREATE MATERIALIZED VIEW hashtag_minute
WITH (key = 'network, hashtag', time = 'window_start', bucket = 'day', lag = '10 seconds') AS
SELECT network, hashtag, window_start, window_end, count(*) AS count, count(DISTINCT author_id) AS "distinct",
       has_ended(window_end) AS final
FROM tumble(hashtag_uses, event_time, INTERVAL 1 MINUTE) GROUP BY network, hashtag, window_start, window_end;

CREATE MATERIALIZED VIEW hashtag_authors
WITH (key = 'network, hashtag', time = 'window_start', bucket = 'month', lag = '30 seconds') AS
SELECT network, hashtag, window_start, window_end, count(*)::DOUBLE AS posts, count(DISTINCT author_id) AS authors,
       has_ended(window_end) AS final
FROM tumble(hashtag_uses, event_time, INTERVAL 1 HOUR) GROUP BY network, hashtag, window_start, window_end;

-- The uses of all hashtags in an hour, and the 20 most frequent ones.
CREATE MATERIALIZED VIEW trending_hour
WITH (key = 'network', time = 'window_start', bucket = 'month', lag = '30 seconds') AS
WITH totals AS (
    SELECT network, window_start, window_end, sum(posts) AS sum FROM hashtag_authors GROUP BY ALL
), leaders AS (
    FROM hashtag_authors QUALIFY row_number() OVER (PARTITION BY network, window_start ORDER BY posts DESC, hashtag) <= 20
), lists AS (
    SELECT network, window_start, list(hashtag ORDER BY posts DESC, hashtag) AS top, list(posts ORDER BY posts DESC) AS top_counts
    FROM leaders GROUP BY ALL
)
SELECT network, window_start, window_end, sum, top, top_counts, has_ended(window_end) AS final
FROM totals JOIN lists USING (network, window_start);

-- By how many standard deviations the authors of a hashtag exceed its own baseline. Authors count instead of posts, so that one
-- account makes no trend. The baseline is the mean of all hours since the first use, whose weights halve every 12 hours.
-- The deviation allows for Poisson noise, and for a quarter of the baseline as normal variation.
CREATE MATERIALIZED VIEW hashtag_surprise
WITH (key = 'network, hashtag', time = 'window_start', bucket = 'month', lag = '30 seconds') AS
WITH hours AS (
    SELECT network, hashtag, window_start, window_end, authors, epoch_ms(window_start) // 3600000 AS hour,
           epoch_ms(min(window_start) OVER (PARTITION BY network, hashtag ORDER BY window_start)) // 3600000 AS first_hour
    FROM hashtag_authors
), histories AS (
    SELECT *, list({'hour': hour, 'authors': authors}) OVER (
        PARTITION BY network, hashtag ORDER BY window_start RANGE BETWEEN INTERVAL 20 DAY PRECEDING AND INTERVAL 1 HOUR PRECEDING
    ) AS earlier
    FROM hours
), baselines AS (
    SELECT *, coalesce(list_sum([past.authors * 0.5 ^ ((hour - past.hour - 1) / 12) FOR past IN earlier])
                       * (1 - 0.5 ^ (1 / 12)) / (1 - 0.5 ^ ((hour - first_hour) / 12)), 0) AS baseline
    FROM histories
)
SELECT network, hashtag, window_start, window_end, (authors - baseline) / sqrt(1 + baseline + (baseline / 4) ^ 2) AS surprise,
       has_ended(window_end) AS final
FROM baselines;

-- Chance rarely exceeds three standard deviations. A new hashtag needs three authors for that.
CREATE MATERIALIZED VIEW trending_surprise
WITH (key = 'network', time = 'window_start', bucket = 'month', lag = '30 seconds') AS
WITH leaders AS (
    FROM hashtag_surprise QUALIFY row_number() OVER (PARTITION BY network, window_start ORDER BY surprise DESC, hashtag) <= 20
)
SELECT network, window_start, window_end,
       coalesce(list(hashtag ORDER BY surprise DESC, hashtag) FILTER (surprise >= 3), []) AS top,
       coalesce(list(surprise ORDER BY surprise DESC) FILTER (surprise >= 3), []) AS top_values, has_ended(window_end) AS final
FROM leaders GROUP BY network, window_start, window_end;

-- Runs of posts of one author that are at most 30 minutes apart.
CREATE MATERIALIZED VIEW author_sessions
WITH (key = 'author_id', time = 'window_start', bucket = 'month', lag = '30 seconds') AS
SELECT author_id, window_start, window_end, count(*) AS count, has_ended(window_end) AS final
FROM session(current_posts, author_id, event_time, INTERVAL 30 MINUTE) GROUP BY author_id, window_start, window_end;
