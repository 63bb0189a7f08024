name: elt
description: Loads one day of orders into DuckDB and updates the daily revenue.
schedule: {cron: 0 3 * * *, time_zone: UTC}
python: {requirements: requirements.txt}

parameters:
  day: {type: text, default: yesterday, description: "The day to load, as YYYY-MM-DD."}
  warehouse: {type: text, description: The absolute path of the DuckDB file.}

steps:
  # Later steps get a fixed date, so a run that passes midnight still loads one day.
  resolve:
    description: Choose the day to load.
    command_type: python
    command: steps.resolve
    returns: [day]

  extract:
    description: Download the day's orders.
    needs: [resolve]
    command_type: python
    command: steps.extract
    retry: {max_attempts: 4, backoff: 30s}
    timeout: 10m
    catalog: {put: [out/orders.csv]}

  # DuckDB allows one writing process. The mutex makes concurrent runs take turns, and the retries
  # wait for other programs that have the file open.
  load:
    description: Replace the day's partition of the raw table.
    needs: [extract]
    command_type: python
    command: steps.load
    mutex: warehouse
    retry: {max_attempts: 3, backoff: 10s}
    catalog: {get: [out/orders.csv]}

  check:
    description: Check the quality of the raw data.
    needs: [load]
    command_type: python
    command: steps.check
    mutex: warehouse

  transform:
    description: Update the reporting tables.
    needs: [check]
    command_type: python
    command: steps.transform
    mutex: warehouse
    retry: {max_attempts: 3, backoff: 10s}
    catalog: {put: [out/daily_revenue.csv]}

  alert:
    description: Report the failed steps.
    when: failure()
    command_type: python
    command: steps.alert
