folds: 5
split:
  _target_: fractions.Fraction
  numerator: 1
  denominator: ${folds}
