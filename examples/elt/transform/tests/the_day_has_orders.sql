SELECT count(*) AS orders FROM {{ ref('orders') }}
WHERE day = '{{ var("day") }}'
HAVING count(*) = 0
