name: refunds
description: Loads each file of refunds when it arrives.
on:
  # Each poll of a real bucket is a billed request. The default is once a minute.
  objects: {prefix: "s3://shop/refunds/", every: 1s}
python: {requirements: requirements.txt}

parameters:
  warehouse: {type: text, description: The absolute path of the DuckDB file.}

steps:
  load:
    command_type: python
    command: steps.refunds
    mutex: warehouse
    requires: {warehouse: duckdb}
    retry: {max_attempts: 3, backoff: 10s}
