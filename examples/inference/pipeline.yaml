name: inference
description: Classifies rows in shards with an ONNX model.
python: {requirements: requirements.txt}
env: {ORT_DISABLE_TELEMETRY: 1}

parameters:
  model: {type: text, default: "", description: "An ONNX file. If empty, a model is generated."}
  rows: {type: integer, default: 10000, description: The number of rows to classify.}
  shard_size: {type: integer, default: 1250, description: The number of rows in a shard.}

steps:
  model:
    description: Validate and store the model.
    command_type: python
    command: steps.prepare_model
    returns: [{name: classifier, type: file}]

  split:
    description: Divide the rows into shards.
    command_type: python
    command: steps.split
    returns: [shards]

  each:
    needs: [model, split]
    type: map
    iterate_on: shards
    iterate_as: shard
    max_parallel: 4
    branch:
      steps:
        predict:
          description: Classify one shard.
          command_type: python
          command: steps.predict
          retry: {max_attempts: 3, backoff: 1s}
          timeout: 10m
          returns: [{name: parts, type: file}]

  merge:
    description: Join the predictions of all shards.
    needs: [each]
    command_type: python
    command: steps.merge
    returns: [{name: predictions, type: file}]

  check:
    description: Verify that every row has one prediction.
    needs: [merge]
    command_type: python
    command: steps.check
