name: elt
description: Loads one day of orders into DuckDB and updates the daily revenue.
partition: {day: {every: day, from: 2026-01-01, time_zone: Europe/Oslo}}
on:
  schedule: {cron: 0 3 * * *, catch_up: 7d}
max_runs: 4
deadline: 4h
notify: [{on: [failure, recovery, late, missed], to: team}]
python: {requirements: requirements.txt}

parameters:
  warehouse: {type: text, description: The absolute path of the DuckDB file.}

steps:
  day_ended:
    description: Do not load a day that is still incomplete.
    type: wait
    at: ${day_end}

  extract:
    description: Download the day's orders.
    needs: [day_ended]
    command_type: python
    command: steps.extract
    returns: [{name: orders, kind: metric}]
    retry: {max_attempts: 4, backoff: 30s}
    timeout: 10m
    catalog: {put: [out/orders.csv]}

  # DuckDB allows one writing process. A pool of one makes concurrent runs take turns, and the retries
  # wait for other programs that have the file open.
  load:
    description: Replace the day's partition of the raw table.
    needs: [extract]
    command_type: python
    command: steps.load
    pool: warehouse
    retry: {max_attempts: 3, backoff: 10s}
    catalog: {get: [out/orders.csv]}

  check:
    description: Check the quality of the raw data.
    needs: [load]
    command_type: python
    command: steps.check
    pool: warehouse

  transform:
    description: Update the reporting tables.
    needs: [check]
    command_type: python
    command: steps.transform
    pool: warehouse
    retry: {max_attempts: 3, backoff: 10s}
    catalog: {put: [out/daily_revenue.csv]}
