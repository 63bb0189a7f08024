{{- if .Values.podMonitor.enabled }}
{{- $name := include "dagmar.name" . }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}-coordinator
  labels:
    {{- include "dagmar.labels" . | nindent 4 }}
    {{- with .Values.podMonitor.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels: {{- include "dagmar.coordinatorSelector" . | nindent 6 }}
  podMetricsEndpoints:
    - port: dagmar
      interval: {{ .Values.podMonitor.interval }}
      scheme: https
      authorization:
        credentials: {name: {{ $name }}-metrics, key: token}
      tlsConfig:
        serverName: coordinator.dagmar
        ca:
          secret: {name: {{ $name }}-metrics, key: authority.pem}
      relabelings:
        - {targetLabel: job, replacement: dagmar-coordinator}
        # A pod's address changes with each restart.
        - {targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}-worker
  labels:
    {{- include "dagmar.labels" . | nindent 4 }}
    {{- with .Values.podMonitor.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels: {{- include "dagmar.workerSelector" . | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
      interval: {{ .Values.podMonitor.interval }}
      relabelings:
        - {targetLabel: job, replacement: dagmar-worker}
        - {targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
