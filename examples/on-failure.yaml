# Failure handling: a step fails, and a fallback step recovers.
#
# `next` is the step to run on success, and `on_failure` the step to run on failure.
# A handled failure does not fail the run.

start_at: download

steps:
  download:
    command: |
      echo "the server is not responding" >&2
      exit 1
    next: publish
    on_failure: use yesterday's

  use yesterday's:
    command: echo "source=yesterday" >> "$DAGMAR_OUTPUT"
    next: publish

  publish:
    command: echo "published what came from ${source:-the server}"
