# Nested maps: square every cell of a small table.

parameters:
  table:
    - [1, 2, 3]
    - [4, 5, 6]

steps:
  rows:
    type: map
    iterate_on: table
    iterate_as: row
    index_as: y # starts at 0
    branch:
      steps:
        cells:
          type: map
          iterate_on: row # the current item of the outer map
          iterate_as: cell
          index_as: x
          max_parallel: 2 # at most two cells of a row at once
          branch:
            steps:
              square:
                command: |
                  echo "row $y, column $x: $cell * $cell = $((cell * cell))"
                  echo "square=$((cell * cell))" >> "$DAGMAR_OUTPUT"

  # One list for each row: [[1, 4, 9], [16, 25, 36]].
  show:
    needs: [rows]
    command: echo "squares $square"
