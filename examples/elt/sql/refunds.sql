-- The primary key makes it safe to load a file twice.
INSERT OR IGNORE INTO refunds SELECT order_id FROM read_csv(?, header = true, all_varchar = true);
