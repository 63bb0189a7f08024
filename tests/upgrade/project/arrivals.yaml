partition:
  day: {every: day, from: 2025-01-01, time_zone: TIME_ZONE}
on:
  objects: {prefix: "INBOX_URL/${day}.csv", every: 1s}
parameters:
  marks: {type: string}
steps:
  load:
    command: mktemp "$marks/arrivals.$day.XXXXXX"
