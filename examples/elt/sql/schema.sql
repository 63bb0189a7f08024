CREATE TABLE IF NOT EXISTS raw_orders (
    day DATE, order_id TEXT, country TEXT, status TEXT, amount_cents BIGINT
);

CREATE TABLE IF NOT EXISTS refunds (order_id TEXT PRIMARY KEY);
