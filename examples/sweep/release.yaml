name: release
description: Trains a classifier of handwritten digits, and publishes it once a person has approved it.

parameters:
  epochs: {type: integer, default: 30, description: The number of passes over the training data.}
  learning_rate: {type: number, default: 0.002, description: The step size of the optimizer.}

steps:
  train:
    description: Train a neural network.
    command_type: python
    command: release.train
    returns: [model]

  evaluate:
    description: Test the model on images that it has not seen.
    needs: [train]
    command_type: python
    command: release.evaluate
    returns: [{name: accuracy, kind: metric}]
    catalog:
      put: [out/plot.png, out/model-card.md, out/scores.json, out/predictions.csv, out/report.html]

  review:
    type: approval
    needs: [evaluate]
    message: Publish the model with a test accuracy of ${accuracy}?
    show: [out/plot.png, out/model-card.md, out/report.html]

  publish:
    description: Hand the model over to production.
    needs: [review]
    command_type: python
    command: release.publish
    catalog: {put: [out/model.pkl]}
