# Unit tests of alerts.yml: promtool test rules alerts.test.yml
#
# Each test has the series of one fault, and lists every alert that fires.
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - name: DagmarClusterDown
    interval: 1m
    input_series:
      - series: 'up{job="dagmar-coordinator", instance="c1"}'
        values: 0x6
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarClusterDown", severity="critical"}'
            value: 1
          - labels: '{alertname="DagmarCoordinatorDown", severity="warning", job="dagmar-coordinator", instance="c1"}'
            value: 1

  - name: DagmarCoordinatorDown
    interval: 1m
    input_series:
      - series: 'up{job="dagmar-coordinator", instance="c1"}'
        values: 1x6
      - series: 'up{job="dagmar-coordinator", instance="c2"}'
        values: 0x6
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarCoordinatorDown", severity="warning", job="dagmar-coordinator", instance="c2"}'
            value: 1

  - name: DagmarQuorumLost
    interval: 1m
    input_series:
      - series: 'dagmar_raft_voters_reachable{instance="c1"}'
        values: 1x6
      - series: 'dagmar_raft_voters{instance="c1"}'
        values: 3x6
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarQuorumLost", severity="critical"}'
            value: 1

  - name: DagmarNoLeader
    interval: 1m
    input_series:
      - series: 'dagmar_healthy{daemon="coordinator", check="leader", instance="c1"}'
        values: 0x6
      - series: 'dagmar_healthy{daemon="coordinator", check="leader", instance="c2"}'
        values: 0x6
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarNoLeader", severity="critical"}'
            value: 1

  - name: DagmarRestoreNeeded
    interval: 1m
    input_series:
      - series: 'dagmar_healthy{daemon="coordinator", check="restore", instance="c1"}'
        values: 0x6
      - series: 'dagmar_healthy{daemon="coordinator", check="restore", instance="c2"}'
        values: 1x6
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarRestoreNeeded", severity="critical"}'
            value: 1

  - name: DagmarCoordinatorIsolated
    interval: 1m
    input_series:
      - series: 'dagmar_healthy{daemon="coordinator", check="leader", instance="c1"}'
        values: 1x6
      - series: 'dagmar_healthy{daemon="coordinator", check="leader", instance="c2"}'
        values: 0x6
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarCoordinatorIsolated", severity="warning", daemon="coordinator", check="leader", instance="c2"}'
            value: 1

  - name: DagmarPeerUnreachable
    interval: 1m
    input_series:
      - series: 'dagmar_raft_peer_reachable{instance="c1", peer="c2"}'
        values: 0x6
      - series: 'dagmar_raft_peer_reachable{instance="c2", peer="c1"}'
        values: 1x6
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarPeerUnreachable", severity="warning", instance="c1", peer="c2"}'
            value: 1

  - name: DagmarFrequentElections
    interval: 1m
    input_series:
      - series: 'dagmar_raft_leader_changes_total{instance="c1"}'
        values: 0+1x6
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarFrequentElections", severity="warning"}'
            value: 1

  - name: DagmarCoordinatorRestarting
    interval: 1m
    input_series:
      - series: 'process_start_time_seconds{job="dagmar-coordinator", instance="c1"}'
        values: 0+60x6
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarCoordinatorRestarting", severity="warning", job="dagmar-coordinator", instance="c1"}'
            value: 1

  - name: DagmarCoordinatorNotVoting
    interval: 1m
    input_series:
      - series: 'dagmar_healthy{daemon="coordinator", check="membership", instance="c3"}'
        values: 0x6
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarCoordinatorNotVoting", severity="warning", daemon="coordinator", check="membership", instance="c3"}'
            value: 1

  - name: DagmarCoordinatorLogDamaged
    interval: 1m
    input_series:
      - series: 'dagmar_raft_peer_failed{cause="damaged_log", peer="c3", instance="c1"}'
        values: 1x6
      - series: 'dagmar_raft_peer_failed{cause="damaged_log", peer="c3", instance="c2"}'
        values: 1x6
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarCoordinatorLogDamaged", severity="critical", peer="c3"}'
            value: 1

  - name: DagmarStateDiverged
    interval: 1m
    input_series:
      - series: 'dagmar_raft_peer_failed{cause="diverged", peer="c3", instance="c1"}'
        values: 1x6
      - series: 'dagmar_raft_peer_failed{cause="diverged", peer="c3", instance="c2"}'
        values: 1x6
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarStateDiverged", severity="critical", peer="c3"}'
            value: 1

  - name: DagmarCoordinatorTooOld
    interval: 1m
    input_series:
      - series: 'dagmar_raft_peer_failed{cause="unreadable_log", peer="c3", instance="c1"}'
        values: 1x6
      - series: 'dagmar_raft_peer_failed{cause="unreadable_log", peer="c3", instance="c2"}'
        values: 1x6
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarCoordinatorTooOld", severity="critical", peer="c3"}'
            value: 1

  - name: DagmarVersionMismatch
    interval: 1m
    input_series:
      - series: 'dagmar_build_info{daemon="coordinator", version="1", instance="c1"}'
        values: 1x31
      - series: 'dagmar_build_info{daemon="coordinator", version="2", instance="c2"}'
        values: 1x31
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 31m
        exp_samples:
          - labels: '{alertname="DagmarVersionMismatch", severity="warning"}'
            value: 1

  - name: DagmarCoordinatorDiskFailed
    interval: 1m
    input_series:
      - series: 'dagmar_raft_peer_failed{cause="disk", peer="c3", instance="c1"}'
        values: 1x6
      - series: 'dagmar_raft_peer_failed{cause="disk", peer="c3", instance="c2"}'
        values: 1x6
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarCoordinatorDiskFailed", severity="critical", peer="c3"}'
            value: 1

  - name: DagmarCoordinatorDiskFull
    interval: 1m
    input_series:
      - series: 'dagmar_healthy{daemon="coordinator", check="disk", instance="c1"}'
        values: 0x6
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarCoordinatorDiskFull", severity="critical", daemon="coordinator", check="disk", instance="c1"}'
            value: 1

  - name: DagmarDiskFillingUp
    interval: 1m
    input_series:
      - series: 'dagmar_disk_free_bytes{daemon="worker", instance="w1"}'
        values: 14x11
      - series: 'dagmar_disk_bytes{daemon="worker", instance="w1"}'
        values: 100x11
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 11m
        exp_samples:
          - labels: '{alertname="DagmarDiskFillingUp", severity="warning", daemon="worker", instance="w1"}'
            value: 1

  - name: DagmarSlowDisk
    interval: 1m
    input_series:
      - series: 'dagmar_raft_write_duration_seconds_bucket{instance="c1", le="0.01"}'
        values: 0+10x6
      - series: 'dagmar_raft_write_duration_seconds_bucket{instance="c1", le="2.5"}'
        values: 0+20x6
      - series: 'dagmar_raft_write_duration_seconds_bucket{instance="c1", le="+Inf"}'
        values: 0+20x6
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarSlowDisk", severity="warning", instance="c1"}'
            value: 1

  - name: DagmarHistoryIncomplete
    interval: 1m
    input_series:
      - series: 'dagmar_healthy{daemon="coordinator", check="history", instance="c1"}'
        values: 0x20
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="DagmarHistoryIncomplete", severity="warning", daemon="coordinator", check="history", instance="c1"}'
            value: 1

  - name: DagmarClockSkew
    interval: 1m
    input_series:
      - series: 'dagmar_time_seconds{instance="c1"}'
        values: 0+60x6
      - series: 'dagmar_time_seconds{instance="c2"}'
        values: 3600+60x6
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarClockSkew", severity="warning", instance="c2"}'
            value: 1

  - name: DagmarDaemonStuck
    interval: 1m
    input_series:
      - series: 'dagmar_healthy{daemon="worker", check="responsive", instance="w1"}'
        values: 0x6
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarDaemonStuck", severity="warning", daemon="worker", check="responsive", instance="w1"}'
            value: 1

  - name: DagmarFileDescriptorsLow
    interval: 1m
    input_series:
      - series: 'process_open_fds{job="dagmar-worker", instance="w1"}'
        values: 900x6
      - series: 'process_max_fds{job="dagmar-worker", instance="w1"}'
        values: 1024x6
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarFileDescriptorsLow", severity="warning", job="dagmar-worker", instance="w1"}'
            value: 1

  - name: DagmarConnectionsLow
    interval: 1m
    input_series:
      - series: 'dagmar_connections{kind="worker", instance="c1"}'
        values: 11000x6
      - series: 'dagmar_connections_limit{kind="worker", instance="c1"}'
        values: 11178x6
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarConnectionsLow", severity="warning", kind="worker", instance="c1"}'
            value: 1

  - name: DagmarStoreUnavailable
    interval: 1m
    input_series:
      - series: 'dagmar_healthy{daemon="coordinator", check="store", instance="c1"}'
        values: 0x6
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarStoreUnavailable", severity="critical", daemon="coordinator", check="store", instance="c1"}'
            value: 1

  - name: DagmarStoreErrors
    interval: 1m
    input_series:
      - series: 'dagmar_store_errors_total{instance="c1", operation="writing", reason="denied"}'
        values: 0+5x6
      - series: 'dagmar_store_errors_total{instance="c1", operation="reading", reason="not_found"}'
        values: 0+5x6
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarStoreErrors", severity="warning", instance="c1", operation="writing", reason="denied"}'
            value: 1

  - name: DagmarStoreCorruption
    interval: 1m
    input_series:
      - series: 'dagmar_store_errors_total{instance="w1", operation="reading", reason="corrupt"}'
        values: 0x2 1x3
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarStoreCorruption", severity="warning", instance="w1"}'
            value: 1

  - name: DagmarBackupStale
    interval: 1m
    input_series:
      - series: 'dagmar_healthy{daemon="coordinator", check="backup", instance="c1"}'
        values: 1x4 0 1x1
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarBackupStale", severity="critical"}'
            value: 1

  - name: DagmarPipelineCodeMissing
    interval: 1m
    input_series:
      - series: 'dagmar_healthy{daemon="coordinator", check="pipelines", instance="c1"}'
        values: 0x6
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarPipelineCodeMissing", severity="warning"}'
            value: 1

  - name: DagmarArchiveBacklog
    interval: 1m
    input_series:
      - series: 'dagmar_healthy{daemon="coordinator", check="archive", instance="c1"}'
        values: 0x6
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarArchiveBacklog", severity="warning"}'
            value: 1

  - name: DagmarSlowCommits
    interval: 1m
    input_series:
      - series: 'dagmar_raft_commit_duration_seconds_bucket{instance="c1", le="0.01"}'
        values: 0+10x6
      - series: 'dagmar_raft_commit_duration_seconds_bucket{instance="c1", le="2.5"}'
        values: 0+20x6
      - series: 'dagmar_raft_commit_duration_seconds_bucket{instance="c1", le="+Inf"}'
        values: 0+20x6
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarSlowCommits", severity="warning"}'
            value: 1

  - name: DagmarSlowApi
    interval: 1m
    input_series:
      - series: 'dagmar_rpc_duration_seconds_bucket{method="RunService/ListRuns", instance="c1", le="0.01"}'
        values: 0+10x6
      - series: 'dagmar_rpc_duration_seconds_bucket{method="RunService/ListRuns", instance="c1", le="15"}'
        values: 0+20x6
      - series: 'dagmar_rpc_duration_seconds_bucket{method="RunService/ListRuns", instance="c1", le="+Inf"}'
        values: 0+20x6
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarSlowApi", severity="warning", method="RunService/ListRuns"}'
            value: 1

  - name: DagmarApiErrors
    interval: 1m
    input_series:
      - series: 'dagmar_rpc_requests_total{method="RunService/GetRun", code="DataLoss"}'
        values: 0+1x6
      - series: 'dagmar_rpc_requests_total{method="RunService/GetRun", code="NotFound"}'
        values: 0+9x6
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarApiErrors", severity="warning", method="RunService/GetRun", code="DataLoss"}'
            value: 1

  - name: DagmarNoWorkers
    interval: 1m
    input_series:
      - series: 'dagmar_workers{state="connected"}'
        values: 0x6
      - series: 'dagmar_steps{state="waiting"}'
        values: 5x6
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarNoWorkers", severity="critical"}'
            value: 1

  - name: DagmarStepsWaiting
    interval: 1m
    input_series:
      - series: 'dagmar_queue_oldest_age_seconds{instance="c1"}'
        values: 0+60x16
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples:
          - labels: '{alertname="DagmarStepsWaiting", severity="warning"}'
            value: 1

  - name: DagmarWorkerDown
    interval: 1m
    input_series:
      - series: 'up{job="dagmar-worker", instance="w1"}'
        values: 0x6
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarWorkerDown", severity="warning", job="dagmar-worker", instance="w1"}'
            value: 1

  - name: DagmarWorkerDisconnected
    interval: 1m
    input_series:
      - series: 'dagmar_worker_unavailable{state="disconnected", worker="w1", instance="c1"}'
        values: 1x4 stale
      - series: 'dagmar_worker_unavailable{state="disconnected", worker="w1", instance="c2"}'
        values: _x5 1x1
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarWorkerDisconnected", severity="warning", worker="w1"}'
            value: 1

  - name: DagmarWorkerLost
    interval: 1m
    input_series:
      - series: 'dagmar_worker_unavailable{state="lost", worker="w1", instance="c1"}'
        values: 1x4 stale
      - series: 'dagmar_worker_unavailable{state="lost", worker="w1", instance="c2"}'
        values: _x5 1x1
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarWorkerLost", severity="warning", worker="w1"}'
            value: 1

  - name: DagmarWorkerCannotConnect
    interval: 1m
    input_series:
      - series: 'dagmar_healthy{daemon="worker", check="coordinator", instance="w1"}'
        values: 0x6
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarWorkerCannotConnect", severity="warning", daemon="worker", check="coordinator", instance="w1"}'
            value: 1

  - name: DagmarWorkerRestarting
    interval: 1m
    input_series:
      - series: 'process_start_time_seconds{job="dagmar-worker", instance="w1"}'
        values: 0+60x6
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarWorkerRestarting", severity="warning", job="dagmar-worker", instance="w1"}'
            value: 1

  - name: DagmarWorkerUnhealthy
    interval: 1m
    input_series:
      - series: 'dagmar_worker_unavailable{state="unhealthy", worker="w1", instance="c1"}'
        values: 1x4 stale
      - series: 'dagmar_worker_unavailable{state="unhealthy", worker="w1", instance="c2"}'
        values: _x5 1x1
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarWorkerUnhealthy", severity="warning", worker="w1"}'
            value: 1

  - name: DagmarWorkerExcluded
    interval: 1m
    input_series:
      - series: 'dagmar_worker_excluded{worker="w1", dagmar_namespace="ml", instance="c1"}'
        values: 1x6
      - series: 'dagmar_worker_excluded{worker="w2", dagmar_namespace="ml", instance="c1"}'
        values: _x4 1x2
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarWorkerExcluded", severity="warning", worker="w1", dagmar_namespace="ml"}'
            value: 1

  - name: DagmarWorkerDiskFull
    interval: 1m
    input_series:
      - series: 'dagmar_healthy{daemon="worker", check="disk", instance="w1"}'
        values: 0x6
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarWorkerDiskFull", severity="warning", daemon="worker", check="disk", instance="w1"}'
            value: 1

  - name: DagmarWorkerCannotStartSteps
    interval: 1m
    input_series:
      - series: 'dagmar_healthy{daemon="worker", check="processes", instance="w1"}'
        values: 0x6
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarWorkerCannotStartSteps", severity="warning", daemon="worker", check="processes", instance="w1"}'
            value: 1

  - name: DagmarWorkerCannotStageSteps
    interval: 1m
    input_series:
      - series: 'dagmar_worker_staging_failures_total{instance="w1"}'
        values: 0+1x6
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarWorkerCannotStageSteps", severity="warning", instance="w1"}'
            value: 1

  - name: DagmarWorkerUploadsStalled
    interval: 1m
    input_series:
      - series: 'dagmar_healthy{daemon="worker", check="uploads", instance="w1"}'
        values: 0x6
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarWorkerUploadsStalled", severity="warning", daemon="worker", check="uploads", instance="w1"}'
            value: 1

  - name: DagmarSupervisorCrashing
    interval: 1m
    input_series:
      - series: 'dagmar_worker_supervisor_crashes_total{instance="w1"}'
        values: 0x2 1 2x2
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarSupervisorCrashing", severity="warning", instance="w1"}'
            value: 1

  - name: DagmarSecretsUnavailable
    interval: 1m
    input_series:
      - series: 'dagmar_worker_secret_failures_total{instance="w1"}'
        values: 0x4 1x1
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarSecretsUnavailable", severity="warning", instance="w1"}'
            value: 1

  - name: DagmarPipelineBlocked
    interval: 1m
    input_series:
      - series: 'dagmar_pipeline_blocked{dagmar_namespace="ml", pipeline="etl", instance="c1"}'
        values: 1x6
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarPipelineBlocked", severity="warning", dagmar_namespace="ml", pipeline="etl"}'
            value: 1

  - name: DagmarPipelineFailing
    interval: 1m
    input_series:
      - series: 'dagmar_pipeline_last_failure_timestamp_seconds{pipeline="etl"}'
        values: 20x6
      - series: 'dagmar_pipeline_last_success_timestamp_seconds{pipeline="etl"}'
        values: 10x6
      - series: 'dagmar_pipeline_last_failure_timestamp_seconds{pipeline="recovered"}'
        values: 10x6
      - series: 'dagmar_pipeline_last_success_timestamp_seconds{pipeline="recovered"}'
        values: 20x6
      - series: 'dagmar_pipeline_last_failure_timestamp_seconds{pipeline="new"}'
        values: 10x6
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="DagmarPipelineFailing", severity="info", pipeline="etl"}'
            value: 1
          - labels: '{alertname="DagmarPipelineFailing", severity="info", pipeline="new"}'
            value: 1

  - name: DagmarPartitionsNotCurrent
    interval: 1m
    input_series:
      - series: 'dagmar_pipeline_partitions{pipeline="etl", state="stale"}'
        values: 3x70
      - series: 'dagmar_pipeline_partitions{pipeline="etl", state="waiting"}'
        values: 1x70
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 70m
        exp_samples:
          - labels: '{alertname="DagmarPartitionsNotCurrent", severity="info", pipeline="etl", state="stale"}'
            value: 1

  - name: DagmarNotificationsStuck
    interval: 1m
    input_series:
      - series: 'dagmar_notifications_pending{instance="c1"}'
        values: 3x16
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples:
          - labels: '{alertname="DagmarNotificationsStuck", severity="warning"}'
            value: 1

  - name: a restart, an election and one store error fire nothing
    interval: 1m
    input_series:
      - series: 'up{job="dagmar-coordinator", instance="c1"}'
        values: 1x10
      - series: 'up{job="dagmar-coordinator", instance="c2"}'
        values: 1x4 0 1x4
      - series: 'up{job="node", instance="c1"}'
        values: 0x10
      - series: 'process_start_time_seconds{job="dagmar-coordinator", instance="c2"}'
        values: 0x3 2640x6
      - series: 'dagmar_healthy{daemon="coordinator", check="leader", instance="c1"}'
        values: 1x4 0 1x4
      - series: 'dagmar_raft_leader_changes_total{instance="c1"}'
        values: 0x3 2x6
      - series: 'dagmar_raft_voters_reachable{instance="c1"}'
        values: 2x10
      - series: 'dagmar_raft_voters{instance="c1"}'
        values: 3x10
      - series: 'dagmar_worker_unavailable{state="disconnected", worker="w1"}'
        values: _x5 1 stale
      - series: 'dagmar_store_errors_total{operation="reading", reason="unavailable"}'
        values: 0x3 1x6
      - series: 'dagmar_workers{state="connected"}'
        values: 0x10
      - series: 'dagmar_steps{state="waiting"}'
        values: 0x10
      - series: 'dagmar_build_info{daemon="coordinator", version="2"}'
        values: 1x10
      - series: 'dagmar_build_info{daemon="worker", version="1"}'
        values: 1x10
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[10m])
        eval_time: 10m
        exp_samples: []

  - name: a healthy cluster does not hide the fault of another
    interval: 1m
    input_series:
      - series: 'dagmar_healthy{daemon="coordinator", check="leader", cluster="a", instance="a1"}'
        values: 1x9
      - series: 'dagmar_healthy{daemon="coordinator", check="leader", cluster="b", instance="b1"}'
        values: 0x9
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - labels: '{alertname="DagmarNoLeader", severity="critical", cluster="b"}'
            value: 1

  - name: a divergence without a majority names the coordinator that reports it
    interval: 1m
    input_series:
      - series: 'dagmar_healthy{daemon="coordinator", check="consistency", instance="c1"}'
        values: 0x9
    alert_rule_test:
      - alertname: DagmarStateDiverged
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, daemon: coordinator, check: consistency, instance: c1}
            exp_annotations:
              summary: The state of coordinator c1 differs from that of the others
              runbook: docs/reference/runbook.md#dagmarstatediverged
