SELECT day, country, count(*) AS orders, sum(amount) AS revenue
FROM {{ ref('sales') }}
WHERE day = '{{ var("day") }}'
GROUP BY day, country
