# Conditional steps, and finalizers that run after all other steps.

parameters:
  deep: false

steps:
  make:
    command: |
      mkdir -p /tmp/dagmar-example && echo "made"
      echo "rows=3" >> "$DAGMAR_OUTPUT"
    next: check

  # Skipped unless you run this with `-p deep=true`; `train` runs either way.
  check:
    command: echo "checking every row"
    when: params.deep
    next: train

  train:
    command: echo "training on $rows rows"

  # Runs after all other steps, even if the run fails or is cancelled.
  clean:
    command: rm -r /tmp/dagmar-example && echo "cleaned up after $rows rows"
    when: always()

  # Runs only if a step failed.
  notify:
    command: echo "something went wrong"
    when: failure()
