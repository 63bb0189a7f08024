# Inputs, secrets, and values and files that are handed on.
# -p day=it's "friday" \ Ø
# -p count=3
x-ends: Succeeded
parameters:
  day: monday
  count: {type: integer}
  nothing: ''
  lines: "one\ntwo"
  prompt: 'Hello {{workflow.name}}'
  nested: {default: {a: {b: [1.5, null]}}, type: object}
steps:
  load data:
    command: printf '%s\n' "$day" "$TOKEN" "$prompt"; echo $count >file; size=${#TOKEN}
    secrets: [TOKEN]
    returns: [size]
    resources: {cpus: 0.1, memory: 100MB}
    mutex: database
    catalog: {put: [file]}
  tell: {needs: [load data], command: 'test "$(cat file) $size" = "3 12"', catalog: {get: [file]}}
