-- Only the day of the run is tested, so a bad day does not fail the others.
SELECT * FROM {{ ref('sales') }}
WHERE day = '{{ var("day") }}' AND (amount IS NULL OR amount <= 0)
