# Fan-out and fan-in: two steps run in parallel, and a final step combines their outputs.

steps:
  split:
    command: |
      echo "left=17" >> "$DAGMAR_OUTPUT"
      echo "right=25" >> "$DAGMAR_OUTPUT"

  double left:
    needs: [split]
    command: echo "left=$((left * 2))" >> "$DAGMAR_OUTPUT"

  double right:
    needs: [split]
    command: echo "right=$((right * 2))" >> "$DAGMAR_OUTPUT"

  # This step receives the outputs of both steps.
  add:
    needs: [double left, double right]
    command: echo "$left + $right = $((left + right))"
