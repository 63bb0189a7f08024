# The Magnus format: everything under `dag`, steps linked by `next`, and explicit terminals.

dag:
  description: Cleans a file and loads it.
  start_at: clean data
  max_time: 3600 # seconds, for the whole run

  steps:
    clean data:
      type: task
      command_type: shell
      command: |
        # Exported variables with this prefix become parameters of later steps.
        export MAGNUS_PRM_rows=42
        echo "cleaned"
      next: check data

    check data:
      type: stub # a placeholder that succeeds immediately
      next: load data
      on_failure: fail

    load data:
      type: task
      command_type: shell
      command: echo "loaded $MAGNUS_PRM_rows rows"
      max_attempts: 2
      next: success

    success:
      type: success
    fail:
      type: fail
