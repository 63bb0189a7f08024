# A first pipeline.
#
#   dagmar run examples/hello.yaml
#   dagmar run examples/hello.yaml -p greeting=Hi -p 'people=["Alan", "Barbara"]'

name: hello
description: Greets a few people and counts the letters in their names.

# Default parameters. Every step receives them as environment variables.
parameters:
  greeting: Hello
  people: [Ada, Grace, Edsger]

# The variables of your shell that steps get, here and on a cluster. The others are withheld, apart
# from basics such as PATH. Values are recorded with the run, so list passwords under `secrets`.
pass_env: [PLACE]

steps:
  # A command is a script for /bin/sh. If any line fails, the step fails.
  prepare:
    command: |
      echo "getting ready on ${PLACE:-$(uname -s)}"
      # Write outputs for later steps to this file, one name=value per line.
      echo "opening=$greeting and welcome" >> "$DAGMAR_OUTPUT"

  # A map runs its branch once for each item of a list, in parallel.
  greet:
    type: map
    needs: [prepare] # waits until prepare has succeeded
    iterate_on: people
    iterate_as: person
    branch:
      steps:
        say:
          command: |
            echo "$opening, $person!"
            echo "letters=${#person}" >> "$DAGMAR_OUTPUT"

  # Each item wrote a `letters` output. After the map, `letters` is a list in item order.
  report:
    needs: [greet]
    command: |
      echo "letters in the names: $letters"
