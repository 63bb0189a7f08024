# A secret that reaches another step in a file.
x-ends: Succeeded
steps:
  a: {command: 'echo "token=$TOKEN" >conf', secrets: [TOKEN], catalog: {put: [conf]}}
  b: {command: 'cat conf', needs: [a], catalog: {get: [conf]}}
