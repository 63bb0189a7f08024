# Attempts, a time limit, and failures that other steps handle.
x-ends: Succeeded
start_at: flaky
steps:
  flaky: {command: test $DAGMAR_ATTEMPT = 2, retry: 3, next: slow}
  slow: {command: exec sleep 100, timeout: 1s, next: never, on_failure: both}
  never: {command: exit 1}
  both:
    type: parallel
    branches: {only: {steps: {break: {command: exit 3}}}}
    on_failure: mend
  mend: {command: echo $DAGMAR_STATE, next: success}
  clean: {command: echo $DAGMAR_STATE, when: always()}
  tell: {command: exit 1, when: failure()}
