# See `dagmar help kubernetes` for a guide.

# Built from deploy/docker/Dockerfile. The coordinators' pods also use the worker image, for its
# shell. To give steps more tools, set `image` of a pool instead.
images:
  coordinator: ""
  worker: ""
  pullPolicy: IfNotPresent
  # Names of Secrets.
  pullSecrets: []

store:
  # s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX. Required.
  url: ""
  # Variables that are not secret, such as AWS_REGION and AWS_ENDPOINT_URL.
  env: {}
  # A Secret whose keys are variables, such as AWS_SECRET_ACCESS_KEY. Only the coordinators get
  # these and `env`.
  existingSecret: ""

authority:
  # A Secret with authority.pem and authority.key. By default the first coordinator creates them.
  existingSecret: ""

sso:
  # A Secret with sso.toml, the identity providers for single sign-on, and with their CA files.
  existingSecret: ""

service:
  type: ClusterIP
  port: 7420
  annotations: {}

# For the Prometheus Operator.
podMonitor:
  enabled: false
  interval: 30s
  labels: {}

clusterDomain: cluster.local
# text or json.
logFormat: text

coordinator:
  # Cannot be changed after the installation.
  volume: {size: 20Gi, storageClass: ""}
  # Cached files of the store. Keep it well below the size of the volume.
  cacheSize: 5GB
  resources:
    requests: {cpu: 500m, memory: 512Mi}
  # The pause between restarts in an upgrade. Cached DNS records have a pod's old address for 30 s.
  minReadySeconds: 30
  # Restores the store's latest backup if the first coordinator's volume is empty. Turn it off
  # afterwards.
  restore: false
  # Flags of `dagmar coordinator`, such as --keep-runs=30d.
  extraArgs: []
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []
  serviceAccountAnnotations: {}
  podAnnotations: {}
  podLabels: {}
  priorityClassName: ""
  nodeSelector: {}
  tolerations: []
  # Replaces the default, which prefers separate nodes and zones.
  affinity: {}

# Each pool is a StatefulSet, and can override every key of `worker`.
workerPools:
  default: {}

worker:
  replicas: 2
  # An image that extends images.worker with what the steps need.
  image: ""
  # Cannot be changed after the pool is created.
  volume: {size: 50Gi, storageClass: ""}
  cacheSize: 20GB
  # A worker offers its requests to steps, with CPUs rounded up.
  resources:
    requests: {cpu: "2", memory: 4Gi}
  # Labels that steps can require. Every worker also has pool=NAME.
  labels: {}
  # The Dagmar namespaces to which the workers are dedicated. By default they serve all.
  namespaces: []
  # Secrets that steps can ask for, such as API_TOKEN: {name: SECRET, key: KEY}. Add
  # `namespaces: [ml]` to grant one to other Dagmar namespaces than `default`.
  secrets: {}
  # A Secret whose keys are variables of the workers, such as credentials for --allow-input. They
  # need none for the store.
  existingSecret: ""
  # How long a worker takes to stop. Unfinished steps get SIGTERM 30 seconds earlier, and run again.
  terminationGracePeriodSeconds: 600
  # The daemon is root, so that it can run steps as `nobody`, who cannot read its key, the join
  # token or its credentials. This meets the Pod Security Standard `baseline`.
  securityContext:
    runAsUser: 0
    runAsGroup: 0
    allowPrivilegeEscalation: false
    readOnlyRootFilesystem: true
    seccompProfile: {type: RuntimeDefault}
    capabilities:
      drop: [ALL]
      add: [CHOWN, DAC_OVERRIDE, FOWNER, FSETID, KILL, SETGID, SETUID]
  # Flags of `dagmar worker`, such as --allow-input=s3://BUCKET/PREFIX.
  extraArgs: []
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []
  serviceAccountAnnotations: {}
  podAnnotations: {}
  podLabels: {}
  priorityClassName: ""
  nodeSelector: {}
  tolerations: []
  affinity: {}
