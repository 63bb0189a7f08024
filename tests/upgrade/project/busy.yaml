parameters:
  delays: [0, 3600, 3600, 3600]
steps:
  each:
    type: map
    iterate_on: delays
    iterate_as: delay
    branch:
      steps:
        wait:
          command: echo "waiting $delay"; sleep "$delay"; touch done.txt
          catalog: {put: [done.txt]}
          pool: warehouse
          timeout: 2h
