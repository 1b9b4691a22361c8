SELECT meter, quantile_sketch(power) AS q FROM readings GROUP BY meter; -- total
SELECT site, t::DATE AS day, count(*) AS c, avg(power) AS mean, quantile_sketch(power) AS q, distinct_sketch(n) AS d FROM readings GROUP BY ALL; -- total exchange merge total exchange merge exchange total exchange merge exchange total merge
SELECT meter, quantile_sketch(-amount) AS q, distinct_sketch(weight) AS d FROM orders GROUP BY meter; -- total exchange merge exchange total exchange merge exchange total merge
SELECT count(*) AS c, sketch_quantile(quantile_sketch(n), 0.9) AS q, sketch_count(distinct_sketch(tags)) AS d FROM readings WHERE n > 100; -- total exchange merge total exchange merge exchange total exchange merge exchange total merge
SELECT meter, count(DISTINCT n) AS c, median(n) AS m, distinct_sketch(meter) AS d, quantile_sketch(1) AS q FROM readings GROUP BY meter HAVING sketch_count(q) > 1; -- aggregate total total total merge
WITH h AS (SELECT meter, date_trunc('hour', t) AS hour, quantile_sketch(power) AS q, distinct_sketch(site) AS d FROM readings GROUP BY ALL) SELECT hour, merge_sketches(q) AS q, merge_sketches(d) AS d FROM h GROUP BY hour; -- total total total merge total exchange merge exchange total total exchange merge exchange total merge
WITH m AS (SELECT meter, distinct_sketch(amount) AS d FROM orders GROUP BY ALL) SELECT merge_sketches(d) AS d FROM m; -- total exchange merge exchange total merge total exchange merge exchange total merge
WITH h AS (SELECT date_trunc('hour', t) AS hour, distinct_sketch(n) AS d FROM readings GROUP BY ALL) SELECT hour, sketch_count(merge_sketches(d) OVER (ORDER BY hour ROWS 1 PRECEDING)) AS c FROM h; -- total exchange merge exchange total merge exchange window
SELECT meter, site, quantile_sketch(n) AS q FROM readings GROUP BY ROLLUP (meter, site); -- exchange aggregate
SELECT window_end, sketch_quantile(quantile_sketch(power), 0.5) AS q FROM hop(readings, t, INTERVAL 1 HOUR, INTERVAL 30 MINUTE) GROUP BY ALL; -- total exchange merge exchange merge
SELECT id, (SELECT sketch_count(distinct_sketch(n)) FROM readings r WHERE r.meter = o.meter) AS c FROM orders o; -- exchange total total merge exchange join
SELECT site, {'n': n % 2} AS kind, amount.quantile_sketch() AS q, max(amount) AS most FROM readings JOIN orders USING (meter) GROUP BY ALL; -- exchange exchange join total exchange merge total exchange merge exchange merge
SELECT * FROM (SELECT q, n::TINYINT AS n FROM (SELECT quantile_sketch(power) AS q, max(n) AS n FROM readings GROUP BY meter)) WHERE sketch_quantile(q, 0.5) > -5; -- total
SELECT meter, t, quantile_sketch(n) OVER (PARTITION BY meter ORDER BY t) AS q FROM readings; -- window
SELECT tag, count(*) AS c FROM readings, unnest(hashtags('#' || site || ' #Ö' || meter)) AS u(tag) GROUP BY tag; -- total exchange merge
SELECT meter, t::DATE AS day, count(*) AS c, last(n ORDER BY t) AS l, stddev(power) AS s, sketch_quantile(quantile_sketch(n), 1 / count(*)) AS q FROM readings GROUP BY ALL; -- total
SELECT meter, quantile_sketch(power) AS q, distinct_sketch(n) AS d FROM readings GROUP BY meter; -- total total total merge
