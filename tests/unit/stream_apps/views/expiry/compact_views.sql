CREATE TABLE sales (
    shop VARCHAR NOT NULL, sold TIMESTAMPTZ NOT NULL, sku VARCHAR, customer INTEGER, items BIGINT, paid DECIMAL(10,2), kg DOUBLE,
    paid_by ENUM('cash', 'card'), note VARCHAR, wei HUGEINT, tokens DECIMAL(38,18), is_return BOOLEAN
) WITH (key = 'shop', time = 'sold', identity = 'shop, sold', retention = '12 hours');
CREATE TABLE shops (shop VARCHAR PRIMARY KEY, town VARCHAR, capacity DOUBLE, opened TIMESTAMPTZ, tags VARCHAR[], kind ENUM('mall', 'street'), gone BOOLEAN) WITH (deleted = 'gone');
CREATE TABLE products (sku VARCHAR PRIMARY KEY, brand VARCHAR, price DECIMAL(10,2), cost DECIMAL(10,2), rate DOUBLE, gone BOOLEAN) WITH (deleted = 'gone');
CREATE TABLE towns (town VARCHAR PRIMARY KEY, region VARCHAR, gone BOOLEAN) WITH (deleted = 'gone');
CREATE TABLE rates (day DATE PRIMARY KEY, rate DECIMAL(8,4), gone BOOLEAN) WITH (deleted = 'gone');
CREATE TABLE fees (paid_by ENUM('cash', 'card') PRIMARY KEY, fee DECIMAL(6,2), gone BOOLEAN) WITH (deleted = 'gone');
CREATE VIEW lines AS SELECT s.*, town, brand, items * price AS revenue, coalesce(brand, 'other') AS label FROM sales s LEFT JOIN shops USING (shop) LEFT JOIN products USING (sku);

-- Totals over joins
CREATE MATERIALIZED VIEW town_day AS SELECT town, sold::DATE AS day, count(*) AS c FROM sales LEFT JOIN shops USING (shop) GROUP BY ALL;
CREATE MATERIALIZED VIEW town_weights AS SELECT coalesce(h.town, 'unknown') AS town, sum(s.kg) AS kg, avg(s.paid) AS paid, min(s.kg) AS least, max(s.sold) AS seen FROM sales AS s LEFT JOIN shops AS h ON h.shop = s.shop GROUP BY 1;
CREATE MATERIALIZED VIEW town_spread AS SELECT town, stddev(kg) AS s, var_pop(items) FILTER (NOT is_return) AS v, stddev_pop(capacity) AS c FROM sales JOIN shops USING (shop) GROUP BY town;
CREATE MATERIALIZED VIEW town_latest AS SELECT town, arg_max(kg, sold) AS kg, arg_min(brand, sold) AS brand, last(note ORDER BY sold) AS note, any_value(sku ORDER BY sold DESC) AS sku FROM sales LEFT JOIN shops USING (shop) LEFT JOIN products USING (sku) GROUP BY ALL;
CREATE MATERIALIZED VIEW region_brand AS SELECT region, brand, sold::DATE AS day, sum(items) AS items FROM sales JOIN shops USING (shop) JOIN towns USING (town) JOIN products USING (sku) GROUP BY ALL HAVING sum(items) > 3;
CREATE MATERIALIZED VIEW comma_joins AS SELECT t.region, count(*) AS c, max(s.paid) AS paid FROM sales s, shops h, towns t WHERE s.shop = h.shop AND h.town = t.town AND s.kg > 1 AND h.capacity > 0 GROUP BY t.region;
CREATE MATERIALIZED VIEW filtered_late AS SELECT town, count(*) AS c, sum(kg) AS kg FROM sales LEFT JOIN shops USING (shop) WHERE coalesce(capacity, 1) > 0 AND (is_return OR town = 'Ulm') GROUP BY ALL;
CREATE MATERIALIZED VIEW unknown_products AS SELECT s.sku, count(*) AS c FROM sales s LEFT JOIN products p ON p.sku = s.sku WHERE p.sku IS NULL GROUP BY ALL;
CREATE MATERIALIZED VIEW filters AS SELECT town, count(*) FILTER (paid_by = 'cash') AS cash, sum(paid) FILTER (kind = 'mall' AND NOT is_return) AS mall, count_if(kg > 2) AS heavy, bool_or(is_return) AS returns, sum(is_return) AS r FROM sales LEFT JOIN shops USING (shop) GROUP BY ALL;
CREATE MATERIALIZED VIEW every_shop AS SELECT h.shop, count(*) AS c, count(s.sold) AS sales, sum(coalesce(s.paid, 1)) AS paid, max(s.sold) AS seen, arg_max(s.kg, s.sold) AS kg, stddev(s.kg) AS s FROM shops h LEFT JOIN sales s USING (shop) GROUP BY ALL;
CREATE MATERIALIZED VIEW every_town AS SELECT t.town, s.sold::DATE AS day, coalesce(s.note, 'none') AS note, count(s.kg) AS c, sum(items * price) AS revenue FROM towns t LEFT JOIN shops h ON h.town = t.town LEFT JOIN sales s ON s.shop = h.shop AND NOT s.is_return LEFT JOIN products p ON p.sku = s.sku GROUP BY ALL;
CREATE MATERIALIZED VIEW both_sides AS SELECT brand, sku, count(*) AS c, avg(kg) AS kg FROM sales FULL JOIN products USING (sku) GROUP BY ALL;
CREATE MATERIALIZED VIEW conditions_in_on AS SELECT brand, count(*) AS c, min(note) AS note FROM sales s LEFT JOIN products p ON p.sku = lower(s.sku) AND s.items > 1 AND p.price > 2 GROUP BY ALL;
CREATE MATERIALIZED VIEW rolled_up AS SELECT town, brand, grouping(town, brand) AS level, sum(revenue) AS revenue, count(*) AS c FROM lines GROUP BY ROLLUP (town, brand);
CREATE MATERIALIZED VIEW by_tag AS SELECT tag, sum(kg) AS kg FROM (SELECT unnest(tags) AS tag, kg FROM sales JOIN shops USING (shop)) GROUP BY tag;
CREATE MATERIALIZED VIEW semi_join AS SELECT sold::DATE AS day, sum(kg) AS kg FROM sales WHERE sku IN (SELECT sku FROM products WHERE price > 2) AND NOT EXISTS (FROM shops WHERE shops.shop = sales.shop AND kind = 'mall') GROUP BY ALL;
CREATE MATERIALIZED VIEW anti_join AS SELECT count(*) AS c, max(kg) AS kg FROM sales ANTI JOIN products USING (sku);
CREATE MATERIALIZED VIEW tumbling AS SELECT window_start, window_end, brand, avg(kg) AS kg FROM tumble(sales, sold, INTERVAL 1 DAY) LEFT JOIN products USING (sku) GROUP BY ALL;
CREATE MATERIALIZED VIEW looked_up AS SELECT (SELECT town FROM shops h WHERE h.shop = s.shop) AS town, sum(paid) AS paid FROM sales s GROUP BY 1;
CREATE MATERIALIZED VIEW hopping AS SELECT town, window_start, max(kg) AS kg FROM hop(lines, sold, INTERVAL 2 DAY, INTERVAL 1 DAY) GROUP BY ALL;
CREATE MATERIALIZED VIEW kept_sales AS SELECT town, count(*) AS c, max(kg) AS kg FROM sales a JOIN shops USING (shop) WHERE NOT EXISTS (FROM sales b WHERE b.shop = a.shop AND b.is_return AND b.sold BETWEEN a.sold AND a.sold + INTERVAL 5 MINUTE) GROUP BY ALL;
CREATE MATERIALIZED VIEW unused_total AS SELECT town, kg FROM (SELECT town, sum(kg) AS kg, sum(note::INTEGER) AS n FROM sales LEFT JOIN shops USING (shop) GROUP BY ALL);
CREATE MATERIALIZED VIEW all_pairs AS SELECT town, max(kg) AS kg FROM sales, towns GROUP BY ALL;
CREATE MATERIALIZED VIEW recent_days AS SELECT town, sum(kg) AS kg FROM sales LEFT JOIN shops USING (shop) WHERE sold::DATE >= now()::DATE - 3 GROUP BY ALL;
CREATE MATERIALIZED VIEW by_age AS SELECT date_diff('day', opened, sold) AS age, count(*) AS c FROM sales JOIN shops USING (shop) GROUP BY ALL;

-- Extremes and doubles of rows that change with their neighbours
CREATE MATERIALIZED VIEW consumption AS SELECT town, sum(step) AS kg, max(step) AS most FROM (SELECT shop, kg - lag(kg) OVER (PARTITION BY shop ORDER BY sold) AS step FROM sales) LEFT JOIN shops USING (shop) GROUP BY ALL;
CREATE MATERIALIZED VIEW visits AS WITH gaps AS (SELECT sku, sold, coalesce(sold - lag(sold) OVER (PARTITION BY sku ORDER BY sold) > INTERVAL 20 MINUTE, true) AS fresh FROM sales), numbered AS (SELECT *, sum(fresh::INT) OVER (PARTITION BY sku ORDER BY sold) AS visit FROM gaps) SELECT sku, min(sold) AS began, max(sold) AS ended, count(*) AS c FROM numbered GROUP BY sku, visit;
CREATE MATERIALIZED VIEW pairs AS SELECT a.shop, max(b.kg - a.kg) AS most FROM sales a JOIN sales b ON a.shop = b.shop AND b.sold BETWEEN a.sold AND a.sold + INTERVAL 1 MINUTE GROUP BY ALL;

-- Expressions over both sides
CREATE MATERIALIZED VIEW markup AS SELECT shop, avg((kg - 1 - capacity) / capacity) AS a, sum((paid - capacity) / nullif(capacity, 0)) AS b, stddev(2 * (capacity - kg) / 3) AS s, arg_max(items * capacity, sold) AS newest FROM sales JOIN shops USING (shop) GROUP BY ALL;
CREATE MATERIALIZED VIEW revenue AS SELECT label, sold::DATE AS day, sum(revenue) AS revenue, avg(revenue) AS mean, count(revenue) AS c FROM lines GROUP BY ALL;
CREATE MATERIALIZED VIEW margin AS WITH priced AS (SELECT brand, items * (price - cost) AS margin, paid - items * cost AS profit FROM sales JOIN products USING (sku)) SELECT brand, sum(margin) AS margin, sum(profit) AS profit FROM priced GROUP BY brand;
CREATE MATERIALIZED VIEW load_factor AS SELECT town, avg(kg / capacity) AS mean, max(kg / capacity) AS most, min(round(100 * kg / capacity, 1)) AS least, count(DISTINCT shop) AS shops FROM sales JOIN shops USING (shop) GROUP BY ALL;
CREATE MATERIALIZED VIEW taxed AS SELECT brand, sum(items * rate * kg) AS a, sum(price) AS b, avg(rate) AS c, max(price) AS d, sum((kg - rate)::DOUBLE) AS e FROM sales JOIN products USING (sku) GROUP BY ALL;
CREATE MATERIALIZED VIEW choices AS SELECT brand, sum(CASE WHEN is_return THEN -items * price WHEN brand = 'x' THEN paid * 2 ELSE 0 END) AS a, sum(coalesce(paid, price)) AS b FROM sales LEFT JOIN products USING (sku) GROUP BY ALL;
CREATE MATERIALIZED VIEW guarded_cast AS SELECT count(*) AS c, sum(CASE WHEN brand = 'never' THEN note::INTEGER ELSE 1 END) AS n FROM sales JOIN products USING (sku);
CREATE MATERIALIZED VIEW converted AS SELECT shop, sum(paid * rate) AS paid FROM sales JOIN rates ON sold::DATE = rates.day GROUP BY shop;
CREATE MATERIALIZED VIEW latest_rate AS SELECT sum(paid * rate) AS paid FROM sales ASOF JOIN rates ON sold::DATE >= rates.day;

-- Distinct values over joins
CREATE MATERIALIZED VIEW buyers_day AS SELECT town, sold::DATE AS day, count(DISTINCT customer) AS buyers FROM sales JOIN shops USING (shop) GROUP BY ALL;
CREATE MATERIALIZED VIEW buyers AS SELECT town, count(DISTINCT customer) FILTER (NOT is_return) AS buyers, count(DISTINCT brand) AS brands, sum(kg) AS kg, arg_max(kg, sold) AS newest FROM lines GROUP BY town;
CREATE MATERIALIZED VIEW shop_buyers AS SELECT h.shop, count(DISTINCT s.customer) AS buyers, count(s.shop) AS c FROM shops h LEFT JOIN sales s ON s.shop = h.shop GROUP BY h.shop;
CREATE MATERIALIZED VIEW active_days AS SELECT brand, count(DISTINCT sold::DATE) AS days, string_agg(DISTINCT shop, ', ' ORDER BY shop) AS shops FROM sales JOIN products USING (sku) GROUP BY ALL;
CREATE MATERIALIZED VIEW assortment AS SELECT DISTINCT town, brand FROM lines;
CREATE MATERIALIZED VIEW combinations AS SELECT town, count(DISTINCT (customer, sku)) AS c, count(DISTINCT CASE WHEN kind = 'mall' THEN customer END) AS m FROM sales JOIN shops USING (shop) GROUP BY ALL;
CREATE MATERIALIZED VIEW estimates AS SELECT shop, approx_count_distinct(customer) AS buyers, list(DISTINCT sku ORDER BY sku) AS skus, sum(kg) AS kg FROM sales GROUP BY ALL;

-- The latest rows, and other subqueries for each row
CREATE MATERIALIZED VIEW last_sale AS SELECT h.shop, town, p.sold, p.kg FROM shops h JOIN LATERAL (SELECT * FROM sales s WHERE s.shop = h.shop ORDER BY sold DESC LIMIT 1) p ON true;
CREATE MATERIALIZED VIEW last_three AS SELECT p.sku, l.* FROM products p LEFT JOIN LATERAL (SELECT sold AS t, paid FROM sales WHERE sku = p.sku AND NOT is_return ORDER BY t DESC LIMIT 3) l ON true;
CREATE MATERIALIZED VIEW last_in_town AS SELECT t.town, l.sold FROM towns t, LATERAL (SELECT sold FROM sales JOIN shops h USING (shop) WHERE h.town = t.town ORDER BY 1 DESC LIMIT 1 OFFSET 1) l;
CREATE MATERIALIZED VIEW last_since AS SELECT shop, (SELECT kg FROM sales s WHERE s.shop = h.shop AND s.sold >= h.opened ORDER BY s.sold DESC LIMIT 1) AS kg FROM shops h;
CREATE MATERIALIZED VIEW shop_totals AS SELECT h.shop, l.*, (SELECT count(*) FROM sales s WHERE s.shop = h.shop) AS c FROM shops h LEFT JOIN LATERAL (SELECT max(sold) AS seen, avg(kg) AS kg, stddev(kg) AS s, count(DISTINCT sku) AS skus FROM sales s WHERE s.shop = h.shop) l ON true;
CREATE MATERIALIZED VIEW never_sold AS SELECT shop FROM shops h WHERE NOT EXISTS (FROM sales s WHERE s.shop = h.shop AND s.sold > h.opened);
CREATE MATERIALIZED VIEW silent_shops AS SELECT h.shop FROM shops h LEFT JOIN sales s ON s.shop = h.shop AND s.sold > h.opened WHERE s.shop IS NULL;
CREATE MATERIALIZED VIEW slow_start AS SELECT h.shop FROM shops h ANTI JOIN sales s ON s.shop = h.shop AND s.sold::DATE BETWEEN h.opened::DATE AND h.opened::DATE + 1;
CREATE MATERIALIZED VIEW town_newest AS SELECT DISTINCT ON (town) town, shop, sold, kg FROM sales JOIN shops USING (shop) ORDER BY town, sold DESC;
CREATE MATERIALIZED VIEW brand_top AS SELECT brand, sold::DATE AS day, paid FROM sales LEFT JOIN products USING (sku) QUALIFY row_number() OVER (PARTITION BY brand, day ORDER BY paid DESC, sold) <= 2;
CREATE MATERIALIZED VIEW heaviest AS SELECT shop, sold, kg FROM sales ORDER BY kg DESC, sold LIMIT 5;

-- Enums and wide numbers
CREATE MATERIALIZED VIEW methods AS SELECT paid_by, count(*) AS c FROM sales GROUP BY paid_by;
CREATE MATERIALIZED VIEW method_day AS SELECT shop, paid_by, sold::DATE AS day, avg(kg) AS kg, arg_max(note, sold) AS note, count(DISTINCT customer) AS buyers FROM sales GROUP BY ALL;
CREATE MATERIALIZED VIEW method_spread AS SELECT paid_by, stddev(kg) AS s, count(DISTINCT customer) AS buyers FROM sales GROUP BY ALL;
CREATE MATERIALIZED VIEW shop_methods AS SELECT shop, count(DISTINCT paid_by) AS c, max(paid_by) AS greatest FROM sales GROUP BY ALL;
CREATE MATERIALIZED VIEW method_fees AS SELECT kind, paid_by, sum(fee) AS fees FROM sales JOIN fees USING (paid_by) JOIN shops USING (shop) GROUP BY ALL;
CREATE MATERIALIZED VIEW wide_products AS SELECT shop, sum(paid * items) AS revenue, avg(paid * items) AS mean FROM sales GROUP BY shop;
CREATE MATERIALIZED VIEW wide_columns AS SELECT sum(wei) AS wei, avg(wei) AS mean, sum(tokens) FILTER (is_return) AS tokens, max(tokens) AS most, sum(customer::UINTEGER) AS u FROM sales;
CREATE MATERIALIZED VIEW wide_joined AS SELECT town, sum(paid * items) AS revenue, sum(wei) AS wei FROM sales LEFT JOIN shops USING (shop) GROUP BY ALL;
CREATE MATERIALIZED VIEW wide_balance AS SELECT shop, sold, sum(paid * items) OVER w AS balance, avg(wei) FILTER (is_return) OVER w AS wei FROM sales WINDOW w AS (PARTITION BY shop ORDER BY sold);

-- Window functions within a bucket
CREATE MATERIALIZED VIEW so_far AS SELECT shop, sold, sum(items) OVER (PARTITION BY shop, sold::DATE ORDER BY sold) AS items FROM sales;
CREATE MATERIALIZED VIEW running_mean AS SELECT sold, avg(kg) OVER w AS kg, max(paid) OVER w AS paid, row_number() OVER w AS n FROM sales WINDOW w AS (PARTITION BY sku, date_trunc('day', sold) ORDER BY sold);
CREATE MATERIALIZED VIEW running_revenue AS SELECT sold, sum(paid * items) OVER (PARTITION BY paid_by, sold::DATE ORDER BY sold ROWS UNBOUNDED PRECEDING) AS revenue, first_value(kg) OVER (PARTITION BY shop, sold::DATE ORDER BY sold) AS kg FROM sales;
CREATE MATERIALIZED VIEW share_of_day AS SELECT sold, paid / sum(paid) OVER (PARTITION BY shop, sold::DATE) AS share, rank() OVER (PARTITION BY sold::DATE ORDER BY kg) AS place FROM sales;

-- Views over views
CREATE MATERIALIZED VIEW label_total AS SELECT label, sum(revenue) AS revenue FROM revenue GROUP BY label;
CREATE MATERIALIZED VIEW region_buyers AS SELECT region, day, max(buyers) AS buyers FROM buyers_day LEFT JOIN towns USING (town) GROUP BY ALL;
CREATE MATERIALIZED VIEW steps AS SELECT shop, sold, date_trunc('day', sold) AS day, kg - lag(kg) OVER (PARTITION BY shop ORDER BY sold) AS step FROM sales;
CREATE MATERIALIZED VIEW town_steps AS SELECT town, max(step) AS step FROM steps LEFT JOIN shops USING (shop) GROUP BY ALL;
CREATE MATERIALIZED VIEW daily_steps AS SELECT town, day, avg(step) AS step FROM steps JOIN shops USING (shop) GROUP BY ALL;
CREATE MATERIALIZED VIEW light_sales AS SELECT shop, kg FROM last_sale WHERE kg < 3;
