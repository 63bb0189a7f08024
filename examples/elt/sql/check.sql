-- Returns one row for each problem in the day's raw data.
WITH batch AS (FROM raw_orders WHERE day = getvariable('day'))

SELECT 'no orders' FROM batch HAVING count(*) = 0
UNION ALL
SELECT count(*) || ' orders without an ID' FROM batch
WHERE order_id IS NULL HAVING count(*) > 0
UNION ALL
SELECT count(*) || ' orders with an invalid amount' FROM batch
WHERE amount_cents IS NULL OR amount_cents <= 0 HAVING count(*) > 0;
