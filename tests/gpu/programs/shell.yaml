steps:
  train:
    command: python3 training.py
    resources: {gpus: 1}
