# Prometheus alerting rules for Dagmar. docs/reference/runbook.md has an entry for each alert.
#
# The names of the scrape jobs must contain "dagmar", and that of the workers "worker" after it. To
# monitor several clusters with one Prometheus, give their targets a label `cluster`.
#
# Test changes with `promtool test rules alerts.test.yml`.
groups:
  - name: dagmar-coordinators
    rules:
      - alert: DagmarClusterDown
        expr: max by (cluster) (up{job=~".*dagmar.*", job!~".*worker.*"}) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "No coordinator can be scraped"
          runbook: docs/reference/runbook.md#dagmarclusterdown

      - alert: DagmarCoordinatorDown
        expr: up{job=~".*dagmar.*", job!~".*worker.*"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Coordinator {{ $labels.instance }} is down"
          runbook: docs/reference/runbook.md#dagmarcoordinatordown

      - alert: DagmarQuorumLost
        expr: max by (cluster) (dagmar_raft_voters_reachable / dagmar_raft_voters) <= 0.5
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "No coordinator reaches a majority of the coordinators"
          runbook: docs/reference/runbook.md#dagmarquorumlost

      - alert: DagmarNoLeader
        expr: max by (cluster) (dagmar_healthy{daemon="coordinator", check="leader"}) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "The cluster has no working leader"
          runbook: docs/reference/runbook.md#dagmarnoleader

      - alert: DagmarRestoreNeeded
        expr: min by (cluster) (dagmar_healthy{daemon="coordinator", check="restore"}) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "All coordinators have lost their data, and the store has a backup"
          runbook: docs/reference/runbook.md#dagmarrestoreneeded

      - alert: DagmarCoordinatorIsolated
        expr: |
          dagmar_healthy{daemon="coordinator", check="leader"} == 0
          and on (cluster) max by (cluster) (dagmar_healthy{daemon="coordinator", check="leader"}) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Coordinator {{ $labels.instance }} is cut off from the leader"
          runbook: docs/reference/runbook.md#dagmarcoordinatorisolated

      - alert: DagmarPeerUnreachable
        expr: dagmar_raft_peer_reachable == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Coordinator {{ $labels.instance }} cannot reach {{ $labels.peer }}"
          runbook: docs/reference/runbook.md#dagmarpeerunreachable

      - alert: DagmarFrequentElections
        expr: max by (cluster) (increase(dagmar_raft_leader_changes_total[10m])) > 4
        labels: {severity: warning}
        annotations:
          summary: "The leader has changed more than four times in 10 minutes"
          runbook: docs/reference/runbook.md#dagmarfrequentelections

      - alert: DagmarCoordinatorRestarting
        expr: changes(process_start_time_seconds{job=~".*dagmar.*", job!~".*worker.*"}[10m]) >= 3
        labels: {severity: warning}
        annotations:
          summary: "Coordinator {{ $labels.instance }} keeps restarting"
          runbook: docs/reference/runbook.md#dagmarcoordinatorrestarting

      - alert: DagmarCoordinatorNotVoting
        expr: dagmar_healthy{daemon="coordinator", check="membership"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Coordinator {{ $labels.instance }} is not a voter"
          runbook: docs/reference/runbook.md#dagmarcoordinatornotvoting

      - alert: DagmarCoordinatorLogDamaged
        expr: max by (cluster, peer) (dagmar_raft_peer_failed{cause="damaged_log"})
        labels: {severity: critical}
        annotations:
          summary: "The Raft log of coordinator {{ $labels.peer }} is corrupt or stale"
          runbook: docs/reference/runbook.md#dagmarcoordinatorlogdamaged

      - alert: DagmarStateDiverged
        expr: |
          max by (cluster, peer) (dagmar_raft_peer_failed{cause="diverged"})
          or dagmar_healthy{daemon="coordinator", check="consistency"} == 0
        labels: {severity: critical}
        annotations:
          summary: "The state of coordinator {{ or $labels.peer $labels.instance }} differs from that of the others"
          runbook: docs/reference/runbook.md#dagmarstatediverged

      - alert: DagmarCoordinatorTooOld
        expr: max by (cluster, peer) (dagmar_raft_peer_failed{cause="unreadable_log"})
        labels: {severity: critical}
        annotations:
          summary: "Coordinator {{ $labels.peer }} cannot read the Raft log"
          runbook: docs/reference/runbook.md#dagmarcoordinatortooold

      - alert: DagmarVersionMismatch
        expr: |
          count by (cluster) (count by (cluster, version) (dagmar_build_info{daemon="coordinator"})) > 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The coordinators run different versions"
          runbook: docs/reference/runbook.md#dagmarversionmismatch

  - name: dagmar-disks-and-hosts
    rules:
      - alert: DagmarCoordinatorDiskFailed
        expr: max by (cluster, peer) (dagmar_raft_peer_failed{cause="disk"})
        labels: {severity: critical}
        annotations:
          summary: "The disk of coordinator {{ $labels.peer }} has failed"
          runbook: docs/reference/runbook.md#dagmarcoordinatordiskfailed

      - alert: DagmarCoordinatorDiskFull
        expr: dagmar_healthy{daemon="coordinator", check="disk"} == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "The disk of coordinator {{ $labels.instance }} is nearly full"
          runbook: docs/reference/runbook.md#dagmarcoordinatordiskfull

      - alert: DagmarDiskFillingUp
        expr: dagmar_disk_free_bytes / dagmar_disk_bytes < 0.15
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Less than 15% of the disk of {{ $labels.daemon }} {{ $labels.instance }} is free"
          runbook: docs/reference/runbook.md#dagmardiskfillingup

      - alert: DagmarSlowDisk
        expr: histogram_quantile(0.9, rate(dagmar_raft_write_duration_seconds_bucket[2m])) > 0.25
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The disk of coordinator {{ $labels.instance }} is slow"
          runbook: docs/reference/runbook.md#dagmarslowdisk

      - alert: DagmarClockSkew
        expr: abs(dagmar_time_seconds - timestamp(dagmar_time_seconds)) > 30
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} is wrong"
          runbook: docs/reference/runbook.md#dagmarclockskew

      - alert: DagmarDaemonStuck
        expr: dagmar_healthy{check="responsive"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.daemon }} {{ $labels.instance }} is stuck"
          runbook: docs/reference/runbook.md#dagmardaemonstuck

      - alert: DagmarFileDescriptorsLow
        expr: process_open_fds{job=~".*dagmar.*"} / process_max_fds > 0.8
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is running out of file descriptors"
          runbook: docs/reference/runbook.md#dagmarfiledescriptorslow

      - alert: DagmarConnectionsLow
        expr: dagmar_connections / dagmar_connections_limit > 0.9
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is running out of {{ $labels.kind }} connections"
          runbook: docs/reference/runbook.md#dagmarconnectionslow

  - name: dagmar-store-and-backups
    rules:
      - alert: DagmarStoreUnavailable
        expr: dagmar_healthy{daemon="coordinator", check="store"} == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Coordinator {{ $labels.instance }} cannot use the object store"
          runbook: docs/reference/runbook.md#dagmarstoreunavailable

      - alert: DagmarStoreErrors
        expr: |
          sum by (cluster, instance, operation, reason) (
            increase(dagmar_store_errors_total{reason=~"unavailable|denied"}[2m])
          ) > 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "The object store keeps failing for {{ $labels.instance }} ({{ $labels.operation }}: {{ $labels.reason }})"
          runbook: docs/reference/runbook.md#dagmarstoreerrors

      - alert: DagmarStoreCorruption
        expr: |
          sum by (cluster, instance) (increase(dagmar_store_errors_total{reason="corrupt"}[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has read corrupt data from the object store"
          runbook: docs/reference/runbook.md#dagmarstorecorruption

      - alert: DagmarBackupStale
        expr: |
          min by (cluster) (min_over_time(dagmar_healthy{daemon="coordinator", check="backup"}[2m])) == 0
        labels: {severity: critical}
        annotations:
          summary: "Backups are late or failing"
          runbook: docs/reference/runbook.md#dagmarbackupstale

      - alert: DagmarPipelineCodeMissing
        expr: min by (cluster) (dagmar_healthy{daemon="coordinator", check="pipelines"}) == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The code of a deployed pipeline is missing"
          runbook: docs/reference/runbook.md#dagmarpipelinecodemissing

      - alert: DagmarArchiveBacklog
        expr: min by (cluster) (dagmar_healthy{daemon="coordinator", check="archive"}) == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Finished runs or step logs are not being archived fast enough"
          runbook: docs/reference/runbook.md#dagmararchivebacklog

      - alert: DagmarHistoryIncomplete
        expr: dagmar_healthy{daemon="coordinator", check="history"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Coordinator {{ $labels.instance }} cannot read some finished runs"
          runbook: docs/reference/runbook.md#dagmarhistoryincomplete

  - name: dagmar-load
    rules:
      - alert: DagmarSlowCommits
        expr: |
          histogram_quantile(0.9,
            sum by (cluster, le) (rate(dagmar_raft_commit_duration_seconds_bucket[2m]))
          ) > 0.5
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Commits to the Raft log are slow"
          runbook: docs/reference/runbook.md#dagmarslowcommits

      - alert: DagmarSlowApi
        expr: |
          histogram_quantile(0.9, sum by (cluster, method, le) (
            rate(dagmar_rpc_duration_seconds_bucket{method=~"RunService/(SubmitRun|ListRuns)"}[5m])
          )) > 2.5
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Calls of {{ $labels.method }} are slow"
          runbook: docs/reference/runbook.md#dagmarslowapi

      - alert: DagmarApiErrors
        expr: |
          sum by (cluster, method, code) (
            increase(dagmar_rpc_requests_total{code=~"Internal|DataLoss"}[5m])
          ) > 2
        labels: {severity: warning}
        annotations:
          summary: "Calls of {{ $labels.method }} fail with {{ $labels.code }}"
          runbook: docs/reference/runbook.md#dagmarapierrors

      - alert: DagmarNoWorkers
        expr: |
          max by (cluster) (dagmar_workers{state="connected"}) == 0
          and on (cluster) max by (cluster) (dagmar_steps{state="waiting"}) > 0
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "Steps are waiting, and no worker is available"
          runbook: docs/reference/runbook.md#dagmarnoworkers

      - alert: DagmarStepsWaiting
        expr: max by (cluster) (dagmar_queue_oldest_age_seconds) > 900
        labels: {severity: warning}
        annotations:
          summary: "A step has waited more than 15 minutes for a worker"
          runbook: docs/reference/runbook.md#dagmarstepswaiting

  - name: dagmar-workers
    rules:
      - alert: DagmarWorkerDown
        expr: up{job=~".*dagmar.*worker.*"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Worker {{ $labels.instance }} is down"
          runbook: docs/reference/runbook.md#dagmarworkerdown

      - alert: DagmarWorkerDisconnected
        expr: max by (cluster, worker) (dagmar_worker_unavailable{state="disconnected"})
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The cluster has no contact with worker {{ $labels.worker }}"
          runbook: docs/reference/runbook.md#dagmarworkerdisconnected

      - alert: DagmarWorkerLost
        expr: max by (cluster, worker) (dagmar_worker_unavailable{state="lost"})
        labels: {severity: warning}
        annotations:
          summary: "Worker {{ $labels.worker }} is lost"
          runbook: docs/reference/runbook.md#dagmarworkerlost

      - alert: DagmarWorkerCannotConnect
        expr: dagmar_healthy{daemon="worker", check="coordinator"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Worker {{ $labels.instance }} cannot connect to the cluster"
          runbook: docs/reference/runbook.md#dagmarworkercannotconnect

      - alert: DagmarWorkerRestarting
        expr: changes(process_start_time_seconds{job=~".*dagmar.*worker.*"}[10m]) >= 3
        labels: {severity: warning}
        annotations:
          summary: "Worker {{ $labels.instance }} keeps restarting"
          runbook: docs/reference/runbook.md#dagmarworkerrestarting

      - alert: DagmarWorkerUnhealthy
        expr: max by (cluster, worker) (dagmar_worker_unavailable{state="unhealthy"})
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Worker {{ $labels.worker }} is unhealthy and takes no steps"
          runbook: docs/reference/runbook.md#dagmarworkerunhealthy

      - alert: DagmarWorkerExcluded
        expr: max by (cluster, worker, dagmar_namespace) (dagmar_worker_excluded)
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "Steps of {{ $labels.dagmar_namespace }} keep failing on worker {{ $labels.worker }}, and on no other"
          runbook: docs/reference/runbook.md#dagmarworkerexcluded

      - alert: DagmarWorkerDiskFull
        expr: dagmar_healthy{daemon="worker", check="disk"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The disk of worker {{ $labels.instance }} is full or read-only"
          runbook: docs/reference/runbook.md#dagmarworkerdiskfull

      - alert: DagmarWorkerCannotStartSteps
        expr: dagmar_healthy{daemon="worker", check="processes"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Worker {{ $labels.instance }} cannot start processes"
          runbook: docs/reference/runbook.md#dagmarworkercannotstartsteps

      - alert: DagmarWorkerCannotStageSteps
        expr: increase(dagmar_worker_staging_failures_total[5m]) > 2
        labels: {severity: warning}
        annotations:
          summary: "Worker {{ $labels.instance }} cannot prepare the files of steps"
          runbook: docs/reference/runbook.md#dagmarworkercannotstagesteps

      - alert: DagmarWorkerUploadsStalled
        expr: dagmar_healthy{daemon="worker", check="uploads"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Worker {{ $labels.instance }} has steps that wait for the store"
          runbook: docs/reference/runbook.md#dagmarworkeruploadsstalled

      - alert: DagmarSupervisorCrashing
        expr: increase(dagmar_worker_supervisor_crashes_total[10m]) > 1.5
        labels: {severity: warning}
        annotations:
          summary: "The supervisor of worker {{ $labels.instance }} keeps dying"
          runbook: docs/reference/runbook.md#dagmarsupervisorcrashing

      - alert: DagmarSecretsUnavailable
        expr: increase(dagmar_worker_secret_failures_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Worker {{ $labels.instance }} cannot fetch secrets"
          runbook: docs/reference/runbook.md#dagmarsecretsunavailable

  - name: dagmar-pipelines
    rules:
      - alert: DagmarPipelineBlocked
        expr: max by (cluster, dagmar_namespace, pipeline) (dagmar_pipeline_blocked)
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Runs of pipeline {{ $labels.pipeline }} cannot start"
          runbook: docs/reference/runbook.md#dagmarpipelineblocked

      - alert: DagmarPipelineFailing
        expr: |
          max by (cluster, dagmar_namespace, pipeline) (dagmar_pipeline_last_failure_timestamp_seconds)
          unless (
            max by (cluster, dagmar_namespace, pipeline) (dagmar_pipeline_last_success_timestamp_seconds)
            >= max by (cluster, dagmar_namespace, pipeline) (dagmar_pipeline_last_failure_timestamp_seconds)
          )
        labels: {severity: info}
        annotations:
          summary: "Pipeline {{ $labels.pipeline }} has failed since its last success"
          runbook: docs/reference/runbook.md#dagmarpipelinefailing

      - alert: DagmarPartitionsNotCurrent
        expr: max by (cluster, dagmar_namespace, pipeline, state) (dagmar_pipeline_partitions{state=~"missing|late|stale"})
        for: 1h
        labels: {severity: info}
        annotations:
          summary: "Pipeline {{ $labels.pipeline }} has {{ $labels.state }} partitions"
          runbook: docs/reference/runbook.md#dagmarpartitionsnotcurrent

      - alert: DagmarNotificationsStuck
        expr: max by (cluster) (dagmar_notifications_pending) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Notifications about runs are not being delivered"
          runbook: docs/reference/runbook.md#dagmarnotificationsstuck
