SELECT t, id FROM readings r, orders o WHERE r.n = o.id AND power > 0; -- exchange exchange join
SELECT * FROM readings FULL JOIN orders USING (meter); -- exchange exchange join
SELECT meter, t, id FROM readings RIGHT JOIN orders USING (meter); -- exchange exchange join
SELECT id, count(t) AS c FROM orders o LEFT JOIN readings r ON r.meter = o.meter AND t BETWEEN placed - INTERVAL 5 MINUTE AND placed + INTERVAL 25 MINUTE GROUP BY id; -- exchange exchange join total exchange merge
SELECT a.t, b.t AS later FROM readings a JOIN readings b ON a.meter = b.meter AND b.t > a.t AND b.t - INTERVAL 9 MINUTE <= a.t; -- join
SELECT t, id FROM readings r ASOF LEFT JOIN orders o ON r.meter = o.meter AND t > placed; -- exchange exchange join
SELECT t, id FROM orders o ASOF JOIN readings r ON r.meter = o.meter AND t >= placed; -- exchange exchange join
SELECT t FROM readings ANTI JOIN orders ON n = id; -- exchange exchange join
SELECT t FROM readings WHERE n IN (SELECT id FROM orders); -- exchange exchange join
SELECT id FROM orders WHERE id NOT IN (SELECT n FROM readings WHERE n < 5); -- exchange total exchange total subquery total subquery
SELECT t FROM readings r WHERE power > (SELECT avg(power) FROM readings WHERE meter = r.meter); -- total join
SELECT id, EXISTS (FROM readings WHERE n = id) AS e FROM orders; -- exchange total exchange subquery
SELECT meter, count(*) / (SELECT count(*) FROM readings) AS share FROM readings GROUP BY meter; -- total exchange total exchange merge subquery
SELECT i, count(id) AS c FROM range(4) r(i) LEFT JOIN orders ON id = i GROUP BY i; -- constant exchange exchange join total
SELECT t, c.amount FROM readings JOIN orders b ON n = b.id JOIN orders c ON c.id = b.version WHERE c.meter = 'a' AND n < 7; -- exchange exchange exchange join exchange join
SELECT a.id, b.meter FROM orders a JOIN orders b USING (amount) QUALIFY rank() OVER (PARTITION BY a.id ORDER BY b.placed) <= 2; -- exchange exchange top join exchange top exchange exchange join exchange top
