# The binary on the control node; deploy/packages/build builds it.
dagmar_program: "{{ role_path }}/../../../../target/packages/dagmar"

# The port of the coordinators, for workers and clients.
dagmar_port: 7420

# The addresses at which workers and other coordinators reach the coordinators.
dagmar_addresses: >-
  {%- for host in groups['coordinators'] -%}
  {{ hostvars[host].ansible_host | default(host) }}:{{ dagmar_port }}{{ '' if loop.last else ',' }}
  {%- endfor -%}

# The object store, required with three coordinators: s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or
# az://CONTAINER/PREFIX.
dagmar_store: ""

# Environment variables of the coordinators, such as AWS_ACCESS_KEY_ID for the store.
dagmar_coordinator_environment: {}

# Environment variables of the workers, such as secrets. They need no credentials for the store.
dagmar_worker_environment: {}

# Set on the command line to restore from the store, after all coordinators have lost their data.
# The directory is on the control node, and has your copies of authority.pem and authority.key.
dagmar_restore: false
dagmar_authority_dir: ""

# The namespaces to which a worker is dedicated. By default it serves all.
dagmar_worker_namespaces: []

# The bucket prefixes that steps can read as inputs, such as [s3://BUCKET/PREFIX]. Write
# NAMESPACE:URL for another namespace than `default`.
dagmar_allowed_inputs: []

# The prefixes that pipelines can watch for new objects, such as [s3://BUCKET/PREFIX].
dagmar_watched_prefixes: []

# The identity providers for single sign-on, as the text of the file of --sso.
dagmar_sso: ""

# The disk space for each worker's cached files, such as 200GB. The default is 20GB.
dagmar_cache_size: ""

# Where workers serve metrics and health checks, without authentication.
dagmar_worker_metrics_listen: 0.0.0.0:7430

# Extra flags for `dagmar coordinator`, such as --notifier and --ui-url, and for `dagmar worker`.
dagmar_coordinator_options: ""
dagmar_worker_options: ""
