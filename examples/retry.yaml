# Retries and timeouts: a step that succeeds on its second attempt, and a step with a timeout.

steps:
  flaky:
    # Up to three attempts, with exponential backoff: 1s, then 2s.
    retry: {max_attempts: 3, backoff: 1s}
    command: |
      # The first attempt creates the directory, and the second one finds it.
      if mkdir retry-example.tmp 2> /dev/null; then
        echo "not yet" >&2
        exit 1
      fi
      rmdir retry-example.tmp
      echo "now it works"

  quick:
    needs: [flaky]
    # An attempt that exceeds the timeout is stopped and fails.
    timeout: 30s
    # Request half a CPU, so that two such steps can share one.
    resources: {cpus: 0.5}
    # A list is a program with its arguments, run without a shell.
    command: [sleep, 0.1]
