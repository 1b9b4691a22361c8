CREATE TABLE clicks (
    click UUID NOT NULL, visitor UUID NOT NULL, clicked TIMESTAMPTZ NOT NULL, product INTEGER, action VARCHAR, price DECIMAL(10, 2)
) WITH (key = 'visitor', time = 'clicked', identity = 'visitor, click');

CREATE MATERIALIZED VIEW visitors AS SELECT visitor, count(*) AS clicks, max(clicked) AS seen FROM clicks GROUP BY ALL;

CREATE MATERIALIZED VIEW last_products AS SELECT visitor, arg_max(product, clicked) AS product FROM clicks GROUP BY ALL;

CREATE MATERIALIZED VIEW products AS SELECT product, action, count(*) AS clicks FROM clicks GROUP BY ALL;

CREATE MATERIALIZED VIEW hourly_revenue AS
SELECT date_trunc('hour', clicked) AS hour, sum(price) AS revenue FROM clicks WHERE action = 'buy' GROUP BY ALL;

CREATE MATERIALIZED VIEW daily_visitors AS SELECT clicked::DATE AS day, count(DISTINCT visitor) AS visitors FROM clicks GROUP BY ALL;

CREATE MATERIALIZED VIEW best_sellers AS
SELECT product, sum(price) AS revenue FROM clicks WHERE action = 'buy' GROUP BY ALL ORDER BY revenue DESC, product LIMIT 10;
