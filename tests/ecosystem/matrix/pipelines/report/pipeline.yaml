# Shell, Python and notebook steps, with names that some destination forbids or escapes.
parameters:
  source: ""
  cities: [Tromsø, "L'Aquila"]
steps:
  prepare:
    secrets: [API_TOKEN]
    command: |
      echo "the token $API_TOKEN has ${#API_TOKEN} characters"
      id -un > "$HOME/name"
      cat "$HOME/name"
      mkdir -p 'data/a b'
      for name in Tromsø Troms%C3%B8 'a b/c+d' "it's" '50%' '#1?' '[x]{y}~' 'back\slash' 東京; do
        printf '%s\n' "$name" > "data/$name.csv"
      done
      : > data/empty
      answer=42
    returns: [answer]
    catalog: {put: [data]}
  baseline:
    command_type: python
    command: steps.baseline
    secrets: [API_TOKEN]
    returns: [floor]
  each:
    needs: [prepare]
    type: map
    iterate_on: cities
    iterate_as: city
    branch:
      steps:
        measure:
          command: |
            bytes=$(printf %s "$city" | wc -c)
            echo "size=$bytes" >> "$DAGMAR_OUTPUT"
            echo "bytes=$bytes" >> "$DAGMAR_METRICS"
  train:
    needs: [baseline, each]
    command_type: python
    command: steps.train
    returns: [score]
    catalog: {get: [data], put: [model]}
  report:
    needs: [train]
    command_type: notebook
    command: report.ipynb
    returns: [summary]
