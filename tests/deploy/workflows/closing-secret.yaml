# A closing step with a secret.
x-ends: Succeeded
steps:
  work: {command: 'true'}
  tell: {command: 'echo ${#TOKEN}', secrets: [TOKEN], when: always()}
