# Skipping steps: with `enabled`, by a parameter, and by the state of another step.

parameters:
  full: false

steps:
  load: {command: echo "loaded", next: check}
  # `next` only sets the order, so `train` runs even though `check` is skipped.
  check: {command: ./check.sh, enabled: false, next: train}
  train: {command: echo "trained quickly", when: "!params.full"}
  # `needs` requires a result, so `compare` is skipped along with `train_fully`.
  train_fully: {command: ./train.sh --full, when: params.full, needs: []}
  compare: {command: ./compare.sh, needs: [train_fully]}
  notify: {command: echo "no full training", when: 'steps.train_fully.state == "skipped"'}
