# Maps with a reducer, in another map, and over no items.
x-ends: Succeeded
parameters: {rows: [[1, 2], []], none: []}
steps:
  rows:
    type: map
    iterate_on: rows
    iterate_as: row
    max_parallel: 1
    branch:
      steps:
        cells:
          type: map
          iterate_on: row
          iterate_as: cell
          reducer: sum
          branch: {steps: {double: {command: twice=$((2 * cell)), returns: [twice]}}}
  empty: {type: map, iterate_on: none, iterate_as: it, branch: {steps: {never: {command: exit 1}}}}
  tell: {needs: [rows, empty], command: echo "$twice"}
