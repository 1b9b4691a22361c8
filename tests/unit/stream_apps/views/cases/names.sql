SELECT site.upper() AS a, r.meter.concat('x').length() AS b, struct_pack(n, r.site) AS s FROM readings r; --
SELECT s.a, q.s.b.c, j.k, j->>'k' AS text FROM (SELECT {'a': n, 'b': {'c': site}} AS s, json_object('k', n) AS j FROM readings) q; --
SELECT list_transform(tags, lambda n, i: n || i || meter) AS a, list_filter(tags, lambda x: x.upper() > site) AS b FROM readings; --
SELECT n + 1 AS n, n AS m, -power AS power FROM readings WHERE n > 2 ORDER BY power + 0, n, t LIMIT 2 + 3; -- top exchange top
SELECT sum(n) AS n FROM readings GROUP BY n % 3 HAVING n % 3 = 0; -- total exchange merge
SELECT n % 3 AS n, count(*) AS c FROM readings GROUP BY n HAVING n > 1; -- total exchange merge
SELECT n % 3 AS n, count(*) AS c FROM readings GROUP BY 1 HAVING n > 1; -- total exchange merge
SELECT date_trunc('hour', t) AS t, count(*) AS c FROM readings GROUP BY 1 ORDER BY date_trunc('hour', t) LIMIT 2; -- total exchange merge top exchange top
SELECT sum(n) AS n, meter FROM readings GROUP BY meter QUALIFY rank() OVER (ORDER BY sum(n)) = 1; -- total top exchange top
SELECT t, row_number() OVER (PARTITION BY meter ORDER BY t) AS n FROM readings QUALIFY n = 1; -- ranking
SELECT t, -n AS n FROM readings QUALIFY rank() OVER (ORDER BY n) = 1; -- top exchange top
SELECT T, LEAD(N) OVER (PARTITION BY METER ORDER BY T) AS a, "LEAD"(n, 3) OVER (PARTITION BY meter ORDER BY t) AS b FROM READINGS; -- window
SELECT id FROM orders site WHERE EXISTS (SELECT * FROM readings WHERE n = site.id AND site = 'north'); -- exchange total exchange join
SELECT t FROM readings, orders site WHERE site.id = n AND site.id > 2; -- exchange exchange join
SELECT meter, a.meter AS left_meter, c.* FROM (SELECT DISTINCT meter FROM readings) a FULL JOIN orders b USING (meter) FULL JOIN (VALUES ('e'), ('f')) c(meter) USING (meter); -- total exchange exchange join exchange constant exchange join
SELECT * FROM (SELECT n AS id, t FROM readings) NATURAL RIGHT JOIN orders WHERE id < 9; -- exchange exchange join
WITH readings AS (SELECT n * 2 AS n FROM readings), orders AS (FROM readings) SELECT * RENAME (n AS m) FROM orders; --
SELECT n_1 FROM (SELECT n, n + 1 AS n FROM readings); --
SELECT least(*COLUMNS('^n$')) AS a, r FROM readings r; --
SELECT 1 AS k, meter, count(*) AS c FROM readings GROUP BY ROLLUP (k, meter); -- exchange whole
SELECT 'x' AS k, count(*) AS c FROM readings WHERE false GROUP BY k; -- total exchange merge
SELECT 'x' AS k, count(*) AS c FROM readings WHERE false GROUP BY ALL; -- total exchange merge
SELECT 1 AS one FROM readings HAVING true; -- total exchange merge
SELECT n + 1 AS m, grouping(n + 1, site) AS g, sum(n + 1) AS s FROM readings GROUP BY CUBE (n + 1, site), meter; -- total total total total
SELECT sum(n) + 1 AS n FROM readings GROUP BY n % 3 HAVING n % 3 = 0; -- total exchange merge
SELECT -sum(n) AS n FROM readings GROUP BY n // 3 ORDER BY n // 3 LIMIT 1; -- total exchange merge top exchange top
SELECT -sum(n) AS n FROM readings GROUP BY n QUALIFY rank() OVER (ORDER BY n) = 1; -- total exchange merge top exchange top
SELECT -n AS n FROM readings ORDER BY n, t LIMIT 3; -- top exchange top
SELECT t AS meter, EXISTS (FROM orders WHERE id = r.n AND meter = 'a') AS e FROM readings r WHERE EXISTS (SELECT 1 WHERE meter = 'a'); -- exchange exchange subquery
SELECT id FROM orders o WHERE id IN (SELECT n AS id FROM readings WHERE id > 2 AND meter = o.meter); -- exchange total exchange subquery
SELECT id FROM orders o WHERE 4 IN (SELECT n AS id FROM readings WHERE id > 5 AND meter = o.meter); -- exchange exchange subquery
SELECT -n AS m, n AS m2, 5 AS k FROM readings GROUP BY m, m2, k ORDER BY k, 1 LIMIT 2; -- total exchange merge top exchange top
SELECT -sum(n) AS n FROM readings GROUP BY n // 3 QUALIFY rank() OVER (ORDER BY n // 3) = 1; -- total exchange merge top exchange top
SELECT n // 3 AS n, count(*) AS c FROM readings GROUP BY 1 HAVING n // 3 = 0; -- total exchange merge
SELECT -sum(n) AS n FROM readings GROUP BY n HAVING n > 2; -- total exchange merge
SELECT date_trunc('hour', t) AS t, meter FROM readings GROUP BY 1, 2 QUALIFY rank() OVER (PARTITION BY date_trunc('hour', t) ORDER BY sum(n)) = 1; -- total top exchange top
SELECT #1, item.*, unnest([item, item], recursive := true) FROM readings, unnest([{'a': n, 'b': t}]) u(item) WHERE n > 2; --
