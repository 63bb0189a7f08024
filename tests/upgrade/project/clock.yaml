on:
  schedule: "* * * * *"
steps:
  tick:
    command: echo "$DAGMAR_SCHEDULED_TIME"
