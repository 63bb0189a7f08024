# Conditions, and steps that run at the end whatever happens.

parameters:
  deep: false

steps:
  make:
    command: |
      mkdir -p /tmp/dagmar-example && echo "made"
      echo "rows=3" >> "$DAGMAR_OUTPUT"
    next: check

  # Skipped unless you run this with `-p deep=true`; `train` runs all the same.
  check:
    command: echo "checking every row"
    when: params.deep
    next: train

  train:
    command: echo "training on $rows rows"

  # Runs when all others have ended, also after a failure or a cancel.
  clean:
    command: rm -r /tmp/dagmar-example && echo "cleaned up after $rows rows"
    when: always()

  # Runs only if something has failed.
  tell:
    command: echo "something went wrong"
    when: failure()
