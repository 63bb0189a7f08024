# A secret that reaches another step in a file, and the last lines of a step that fails.
x-ends: Failed
steps:
  a: {command: 'echo "token=$TOKEN" >conf', secrets: [TOKEN], catalog: {put: [conf]}}
  b: {command: 'cat conf', needs: [a], catalog: {get: [conf]}}
  c: {command: 'cat conf >&2; exit 3', needs: [b], catalog: {get: [conf]}}
