-- Paid orders, without duplicates.
DELETE FROM orders WHERE day = getvariable('day');

INSERT INTO orders BY NAME
SELECT DISTINCT day, order_id, upper(country) AS country, amount_cents * 0.01 AS amount
FROM raw_orders
WHERE day = getvariable('day') AND status = 'paid';
