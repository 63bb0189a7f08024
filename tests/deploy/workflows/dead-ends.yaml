# A loop that fails, and a conditional without a branch.
x-ends: Failed
parameters: {size: huge}
steps:
  improve: {type: loop, max_iterations: 3, branch: {steps: {try: {command: exit 1}}}}
  choose: {type: conditional, parameter: size, branches: {small: {steps: {a: {command: 'true'}}}}}
