SELECT sum(orders), sum(revenue) FROM daily_revenue WHERE day = getvariable('day');
