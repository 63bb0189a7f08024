CREATE TABLE IF NOT EXISTS raw_orders (
    day DATE, order_id TEXT, country TEXT, status TEXT, amount_cents BIGINT
);

CREATE TABLE IF NOT EXISTS orders (
    day DATE, order_id TEXT, country TEXT, amount DECIMAL(18, 2)
);

CREATE TABLE IF NOT EXISTS daily_revenue (
    day DATE, country TEXT, orders BIGINT, revenue DECIMAL(18, 2)
);

CREATE TABLE IF NOT EXISTS refunds (order_id TEXT PRIMARY KEY);
