WITH c AS (SELECT meter, window_start, count(*) AS bids FROM hop(readings, t, INTERVAL 1 HOUR, INTERVAL 30 MINUTE) GROUP BY 1, 2) SELECT meter, bids FROM c WHERE bids >= ALL (SELECT bids FROM c o WHERE o.window_start = c.window_start); -- total total exchange exchange subquery
SELECT meter, avg(best) OVER (PARTITION BY meter ORDER BY placed ROWS 3 PRECEDING) AS a FROM (SELECT o.meter, placed, max(power) AS best FROM orders o, readings WHERE id = n AND t BETWEEN placed AND placed + INTERVAL '2' HOUR GROUP BY id, o.meter, placed); -- exchange exchange join total exchange merge exchange window
SELECT strftime(t, '%x') AS day, count(DISTINCT meter) FILTER (WHERE power < 1) AS low, count(*) AS c FROM readings GROUP BY strftime(t, '%x'); -- total total exchange merge
SELECT site, sum(n * power) AS s FROM readings GROUP BY site HAVING sum(n * power) > (SELECT sum(n * power) * 0.1 FROM readings) ORDER BY s DESC; -- total exchange merge exchange constant total exchange merge subquery subquery
SELECT c, count(*) AS orders FROM (SELECT id, count(t) FROM orders LEFT OUTER JOIN readings ON id = n AND site NOT LIKE '%ou%' GROUP BY id) AS q (id, c) GROUP BY c; -- exchange total exchange join total total exchange merge
SELECT a.meter, count(*) AS c FROM readings a, orders WHERE id = a.n AND EXISTS (SELECT * FROM readings b WHERE b.n = a.n AND b.meter <> a.meter) AND NOT EXISTS (SELECT * FROM readings c WHERE c.n = a.n AND c.power > a.power + 5) GROUP BY 1 ORDER BY c DESC, 1 FETCH FIRST 2 ROWS ONLY; -- exchange exchange join exchange top exchange join top exchange join total exchange merge top exchange top
SELECT meter, sum(sum(n)) OVER (ORDER BY meter) AS s, 100.0 * count(*) / sum(count(*)) OVER () AS share FROM readings GROUP BY meter; -- total exchange window window
SELECT ALL - + COUNT ( * ) * - 7 + CAST ( NULL AS INTEGER ) col0, + SUM ( DISTINCT - 3 ) col1, MIN ( ALL - n ) col2 FROM readings AS cor0 CROSS JOIN orders cor1 WHERE NOT NULL IS NOT NULL; -- exchange exchange join aggregate
SELECT DISTINCT - 4 AS a FROM readings, orders, orders b WHERE NOT ( NULL ) BETWEEN n AND b.id OR 1 IN ( n, b.id ); -- exchange exchange join exchange join total
SELECT CASE WHEN n > (SELECT avg(n) FROM readings) THEN n * 2 ELSE power END AS a, (SELECT count(*) FROM readings x WHERE x.n < readings.n) AS b FROM readings WHERE n > 5 OR EXISTS (SELECT 1 FROM readings x WHERE x.power < readings.power) ORDER BY 2, 1; -- exchange exchange subquery total exchange merge subquery exchange subquery
SELECT n FROM readings EXCEPT SELECT id FROM orders WHERE id > 3 EXCEPT SELECT 1 UNION ALL (SELECT id FROM orders ORDER BY id LIMIT 2) INTERSECT SELECT n FROM readings; -- exchange exchange except exchange constant exchange except top exchange top exchange exchange intersect
SELECT id, t FROM orders FULL JOIN readings ON false; -- exchange exchange join
SELECT id, c FROM orders LEFT JOIN (SELECT n, 1 AS c FROM readings) ON NULL OR n = id WHERE c IS NULL; -- exchange exchange join
SELECT a.id, t FROM orders a LEFT JOIN (readings JOIN orders b ON n = b.id) ON a.meter = b.meter; -- exchange exchange exchange join exchange join
SELECT id FROM orders o WHERE EXISTS (FROM readings r WHERE n = id AND EXISTS (FROM orders x WHERE x.meter = r.meter AND x.amount > o.amount)); -- exchange exchange whole
SELECT id, (SELECT max(n) FROM readings WHERE meter = o.meter GROUP BY site ORDER BY count(*), site LIMIT 1) AS m FROM orders o; -- exchange total top exchange join
SELECT sum((SELECT count(*) FROM readings WHERE n = id)) AS s FROM orders GROUP BY id IN (SELECT n FROM readings); -- exchange total exchange total subquery total subquery exchange total exchange merge join total exchange merge
SELECT meter, (SELECT count(*) FROM orders WHERE id < max(n)) AS c FROM readings GROUP BY meter; -- exchange exchange whole
SELECT t, nth_value(n, 2) OVER w AS a, percent_rank() OVER w AS b, sum(n) OVER (w ROWS n PRECEDING) AS c FROM readings WHERE n >= 0 WINDOW w AS (PARTITION BY tags ORDER BY t); -- exchange window
SELECT id, g FROM orders, generate_series(1, id % 3) s(g) ORDER BY id, g LIMIT 0; -- top exchange top
SELECT id, t FROM orders, readings WHERE id = n AND 1 = 0; -- exchange exchange join
SELECT id FROM orders WHERE EXISTS (SELECT count(*) FROM readings WHERE n = id) AND NOT EXISTS (FROM readings WHERE n > 9); -- exchange exchange subquery exchange total exchange subquery
SELECT meter, unnest(list(n ORDER BY t)[:2]) AS n, generate_subscripts(list(n ORDER BY t)[:2], 1) AS i FROM readings GROUP BY meter; -- aggregate
SELECT t, id FROM readings ASOF JOIN (SELECT id, meter, placed AS t FROM orders) USING (meter, t); -- exchange exchange join
