# Values with signs that Kubernetes replaces in variables.
x-ends: Succeeded
parameters: {day: monday, query: 'DO $$ BEGIN END $$', make: 'of $(DAGMAR_PRM_day)'}
steps:
  tell: {command: echo "$query $make"}
