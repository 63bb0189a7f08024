-- The orders that count as revenue.
SELECT day, order_id, country, amount
FROM {{ ref('orders') }}
WHERE day = '{{ var("day") }}' AND status = 'paid'
