# Control flow: parallel branches, a conditional, a loop, and a reusable section.

parameters:
  size: small

sections:
  count:
    steps:
      lines:
        command: echo "$who has $((who_has * 2)) lines"

steps:
  # Both branches run at the same time.
  load:
    type: parallel
    branches:
      left:
        steps:
          get: {command: 'echo "l=1" >> "$DAGMAR_OUTPUT"', returns: [l]}
      right:
        steps:
          get: {command: 'echo "r=2" >> "$DAGMAR_OUTPUT"'}

  # Runs the branch whose name matches the value of `size`.
  choose:
    type: conditional
    needs: [load]
    parameter: size
    branches:
      small:
        steps:
          report: {command: 'echo "small, $l and $r"'}
    default:
      steps:
        report: {command: 'echo "something else"'}

  # Runs until `done` is true, at most ten times.
  repeat:
    type: loop
    needs: [load]
    max_iterations: 10
    break_on: done
    index_as: i
    branch:
      steps:
        try:
          command: |
            echo "try $i"
            if [ "$i" -ge 2 ]; then echo "done=true" >> "$DAGMAR_OUTPUT"; fi

  ann: {type: section, use: count, needs: [load], with: {who: Ann, who_has: $l}}
  bob: {type: section, use: count, needs: [load], with: {who: Bob, who_has: 21}}
