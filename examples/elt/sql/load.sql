-- Replacing the day's partition, instead of appending to it, makes the load idempotent.
DELETE FROM raw_orders WHERE day = getvariable('day');

INSERT INTO raw_orders BY NAME
SELECT getvariable('day') AS day, *
FROM read_csv(?, header = true);
