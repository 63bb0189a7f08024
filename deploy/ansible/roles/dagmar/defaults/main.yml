# The binary on the control node; deploy/packages/build builds it.
dagmar_program: "{{ role_path }}/../../../../target/packages/dagmar"

# The port of the coordinators, for workers and clients.
dagmar_port: 7420

# The addresses at which workers and other coordinators reach the coordinators.
dagmar_addresses: >-
  {%- for host in groups['coordinators'] -%}
  {{ hostvars[host].ansible_host | default(host) }}:{{ dagmar_port }}{{ '' if loop.last else ',' }}
  {%- endfor -%}

# The object store, required with three coordinators: s3://BUCKET/PREFIX. Put its credentials,
# such as AWS_ACCESS_KEY_ID, in dagmar_environment.
dagmar_store: ""
dagmar_environment: {}

# Extra flags for `dagmar coordinator` and `dagmar worker`.
dagmar_coordinator_options: ""
dagmar_worker_options: ""
