steps:
  review:
    type: approval
