steps:
  train:
    command: echo 1 | tee epoch.txt
    keep: [epoch.txt]
