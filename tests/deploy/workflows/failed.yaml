# A failure that no step handles: independent steps go on, and closing steps run.
x-ends: Failed
parameters: {items: [0, 1]}
steps:
  each:
    type: map
    iterate_on: items
    iterate_as: item
    branch:
      steps:
        work: {command: echo oh no; exit $item}
        tidy: {command: echo $DAGMAR_STATE, when: always()}
  break: {command: exit 3}
  never: {needs: [break], command: echo never}
  neither: {needs: [each], command: echo never}
  tell: {command: grep -q 'oh no' $DAGMAR_FAILURES, when: failure()}
