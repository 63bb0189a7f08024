argument_specs:
  coordinator: &options
    short_description: Install a Dagmar coordinator or worker
    options:
      dagmar_program:
        description: Path of the `dagmar` binary on the control node.
        type: path
      dagmar_port:
        description: Port that the coordinators listen on.
        type: int
      dagmar_addresses:
        description: Addresses at which workers reach the coordinators, as HOST:PORT,HOST:PORT.
        type: str
      dagmar_store:
        description: URL of the object store. Required with three coordinators.
        type: str
      dagmar_coordinator_environment:
        description: Environment variables of the coordinators, such as object store credentials.
        type: dict
      dagmar_worker_environment:
        description: Environment variables of the workers, such as secrets.
        type: dict
      dagmar_restore:
        description: Restore the cluster from its store, after all coordinators have lost their data.
        type: bool
      dagmar_authority_dir:
        description: Directory on the control node with authority.pem and authority.key, for a restore.
        type: str
      dagmar_worker_namespaces:
        description: Namespaces to which a worker is dedicated.
        type: list
        elements: str
      dagmar_allowed_inputs:
        description: Bucket prefixes that steps can read as inputs.
        type: list
        elements: str
      dagmar_watched_prefixes:
        description: Prefixes that pipelines can watch for new objects.
        type: list
        elements: str
      dagmar_sso:
        description: Identity providers for single sign-on, as the text of the file of --sso.
        type: str
      dagmar_cache_size:
        description: Disk space for each worker's cached files, such as 200GB.
        type: str
      dagmar_worker_metrics_listen:
        description: Address on which workers serve metrics and health checks, as IP:PORT.
        type: str
      dagmar_coordinator_options:
        description: Extra flags for `dagmar coordinator`.
        type: str
      dagmar_worker_options:
        description: Extra flags for `dagmar worker`.
        type: str
  worker: *options
