# Dynamic steps: `plan` generates a section, so the number of steps is decided at run time.

parameters:
  teams: 3

steps:
  plan:
    command: |
      steps=""
      for team in $(seq "$teams"); do
        steps="$steps\"team $team\": {\"command\": \"echo letter $team\"}, "
      done
      echo "letters={\"steps\": {$steps\"send\": {\"command\": \"echo all sent\", \"when\": \"always()\"}}}" \
        >> "$DAGMAR_OUTPUT"

  letters: {type: section, from: letters, needs: [plan]}
