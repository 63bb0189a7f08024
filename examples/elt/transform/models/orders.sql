-- The day's orders, without duplicates.
SELECT DISTINCT day, order_id, upper(country) AS country, status, amount_cents * 0.01 AS amount
FROM {{ source('shop', 'raw_orders') }}
WHERE day = '{{ var("day") }}'
