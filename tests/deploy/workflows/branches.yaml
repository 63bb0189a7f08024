# Parallel branches, a conditional, a section, stubs and conditions.
x-ends: Succeeded
parameters: {size: huge}
sections:
  greet: {steps: {say: {command: echo "$city $left"}}}
steps:
  both:
    type: parallel
    branches:
      left: {steps: {set: {command: left=1, returns: [left]}}}
      right: {steps: {nothing: {type: stub}}}
  choose:
    type: conditional
    needs: [both]
    parameter: size
    branches: {small: {steps: {never: {command: exit 1}}}}
    default: {steps: {north: {type: section, use: greet, with: {city: Oslo}}}}
  rarely: {needs: [choose], command: exit 1, when: params.left == 2}
