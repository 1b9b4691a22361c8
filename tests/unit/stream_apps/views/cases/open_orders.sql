SELECT meter, any_value(site) AS s, any_value(n) AS n FROM readings GROUP BY ALL; -- total
SELECT meter, list(amount) AS amounts, list(id) AS ids, array_agg(DISTINCT weight) AS weights FROM orders GROUP BY ALL; -- exchange aggregate
SELECT site, string_agg(meter, ',') AS meters, json_group_array(n) AS numbers FROM readings GROUP BY ALL; -- exchange aggregate
SELECT DISTINCT ON (meter) meter, n FROM readings; -- top
SELECT n, site FROM readings LIMIT 4; -- top exchange top
SELECT meter, window_start, window_end, sum(n) AS n FROM tumble(readings, t, INTERVAL 1 HOUR) WHERE n > 1 GROUP BY ALL; -- total
SELECT window_start, any_value(amount) AS amount FROM tumble(orders, placed, INTERVAL 1 HOUR) GROUP BY ALL; -- total exchange merge
