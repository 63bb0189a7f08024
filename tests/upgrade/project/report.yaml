# Has every kind of result. With `fail`, its last step fails once.
parameters:
  team: nobody
  fail: false
  cities: [Oslo, Tromsø]
  source: {type: file, default: source.csv}
steps:
  extract:
    command: |
      mkdir -p parts
      for number in $(seq 20); do echo "$team $number" >"parts/$number.txt"; done
      seq 1500000 >large.txt
      seq 30000
      echo "a warning for $team" >&2
      echo "loss=0.7 step=1" >>"$DAGMAR_METRICS"
      echo "loss=0.4 step=2" >>"$DAGMAR_METRICS"
      model=$DAGMAR_SCRATCH/model.txt
      cat "$source" >"$model"
    returns: [{name: model, type: file}]
    catalog: {put: [parts, large.txt]}
    pool: warehouse
  count:
    command: wc -l <source.csv | tee count.txt
    catalog: {put: [count.txt]}
    cache: true
  each:
    type: map
    iterate_on: cities
    iterate_as: city
    branch:
      steps:
        greet:
          command: echo "hello $city"
  publish:
    needs: [extract, count, each]
    command: |
      cat parts/7.txt "$model" | tee report.txt
      [ "$fail" = false ] || [ "$DAGMAR_ATTEMPT" != 1 ]
    catalog: {get: [parts], put: [report.txt]}
