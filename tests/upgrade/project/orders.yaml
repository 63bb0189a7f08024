partition:
  day: {every: day, from: 2025-01-01, time_zone: TIME_ZONE}
on:
  schedule: {cron: "* * * * *", catch_up: 7d}
parameters:
  marks: {type: string}
  bad_day: {type: string}
steps:
  load:
    command: |
      mktemp "$marks/orders.$day.XXXXXX"
      [ "$day" != "$bad_day" ]
