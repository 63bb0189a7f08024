# The run in docs/assets/web-ui.png. Run it with `--jobs 4 --run-id sweep-42`, open `dagmar ui` at
# 1280 by 480 pixels, expand `train`, and select `publish`.
name: sweep
parameters: {rates: [0.001, 0.003, 0.01, 0.03, 0.1]}
steps:
  download:
    command: sleep 0.8; test "$DAGMAR_ATTEMPT" = 2
    retry: {max_attempts: 2, backoff: 500ms}
  featurize: {needs: [download], command: sleep 1.2}
  validate: {needs: [download], command: sleep 0.7}
  train:
    type: map
    needs: [featurize, validate]
    iterate_on: rates
    iterate_as: rate
    index_as: index
    branch: {steps: {fit: {command: "sleep 2.$((index * 7 % 10))"}}}
  publish:
    description: Publish the model with the best validation accuracy.
    needs: [train]
    command: |
      echo "comparing 5 models"
      echo "best: rate=0.01 accuracy=0.943"
      head -c 4200000 /dev/zero > model.onnx
      sleep 0.9
      accuracy=0.943
    returns: [accuracy]
    catalog: {put: [model.onnx]}
