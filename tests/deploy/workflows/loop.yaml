# A loop that ends by a value.
x-ends: Succeeded
steps:
  improve:
    type: loop
    max_iterations: 5
    break_on: good
    index_as: round
    branch: {steps: {try: {command: 'if [ $round = 1 ]; then good=true; fi', returns: [good]}}}
  tell: {needs: [improve], command: echo "$good"}
