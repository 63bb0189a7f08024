name: report
description: Reports a day's revenue once that day is loaded.
partition: {day: {every: day, from: 2026-01-01, time_zone: Europe/Oslo}}
on: {success: elt}
python: {requirements: requirements.txt}

parameters:
  warehouse: {type: text, description: The absolute path of the DuckDB file.}

steps:
  report:
    command_type: python
    command: steps.report
    mutex: warehouse
    requires: {warehouse: duckdb}
