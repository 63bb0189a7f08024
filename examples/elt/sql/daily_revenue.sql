DELETE FROM daily_revenue WHERE day = getvariable('day');

INSERT INTO daily_revenue BY NAME
SELECT day, country, count(*) AS orders, sum(amount) AS revenue
FROM orders
WHERE day = getvariable('day')
GROUP BY day, country;
