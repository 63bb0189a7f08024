folds: 5
split:
  _target_: fractions.Fraction
  numerator: 1
  denominator: ${folds}
hydra:
  run:
    # The default name ends with the second, so two quick runs would sometimes share a directory.
    dir: outputs/${now:%Y-%m-%d_%H-%M-%S_%f}
