# Files named profiles.yml count as credentials, and are not sent to a cluster.
[ -f profiles.yml ] ||
  echo 'shop: {target: dev, outputs: {dev: {type: duckdb, path: shop.duckdb}}}' >profiles.yml
DO_NOT_TRACK=1 dbt build --quiet
python -c 'import duckdb; print(duckdb.connect("shop.duckdb").sql("from total").fetchall())'
