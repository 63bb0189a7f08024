partition:
  day: {every: day, from: 2025-01-01, time_zone: TIME_ZONE}
on:
  success: [orders]
parameters:
  marks: {type: string}
steps:
  sum:
    command: mktemp "$marks/revenue.$day.XXXXXX"
