{{/* The prefix of all names. A StatefulSet's name must leave room for its revision label. */}}
{{- define "dagmar.name" -}}
{{- $name := ternary .Release.Name (printf "%s-dagmar" .Release.Name) (contains "dagmar" .Release.Name) }}
{{- if gt (len $name) 29 }}
{{- fail (printf "the name %s is longer than 29 characters; choose a shorter release name" $name) }}
{{- end }}
{{- $name }}
{{- end }}

{{- define "dagmar.selector" -}}
app.kubernetes.io/name: dagmar
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "dagmar.coordinatorSelector" -}}
{{ include "dagmar.selector" . }}
app.kubernetes.io/component: coordinator
{{- end }}

{{- define "dagmar.workerSelector" -}}
{{ include "dagmar.selector" . }}
app.kubernetes.io/component: worker
{{- end }}

{{- define "dagmar.labels" -}}
{{ include "dagmar.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end }}

{{- define "dagmar.authoritySecret" -}}
{{ .Values.authority.existingSecret | default (printf "%s-authority" (include "dagmar.name" .)) }}
{{- end }}

{{/* What follows a coordinator's pod name in its address. */}}
{{- define "dagmar.addressSuffix" -}}
.{{ include "dagmar.name" . }}-coordinator.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}:7420
{{- end }}

{{- define "dagmar.members" -}}
{{- range $index := until 3 }}
{{- if $index }},{{ end }}{{ include "dagmar.name" $ }}-coordinator-{{ $index }}{{ include "dagmar.addressSuffix" $ }}
{{- end }}
{{- end }}

{{/* The end of a coordinator's `env`, and its `envFrom`. Takes the root and the role's values. */}}
{{- define "dagmar.storeEnvironment" -}}
{{- $store := (first .).Values.store }}
{{- range $name, $value := $store.env }}
  - {name: {{ quote $name }}, value: {{ quote $value }}}
{{- end }}
{{- with (last .).extraEnv }}
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with $store.existingSecret }}
envFrom:
  - secretRef: {name: {{ quote . }}}
{{- end }}
{{- end }}

{{/* What all pods have in their `spec`. Takes the root and the role's values. */}}
{{- define "dagmar.podSettings" -}}
automountServiceAccountToken: false
# The variables for a Service named dagmar would look like Dagmar's own.
enableServiceLinks: false
{{- with (first .).Values.images.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- range $key, $value := pick (last .) "priorityClassName" "nodeSelector" "tolerations" "affinity" }}
{{- if $value }}
{{ dict $key $value | toYaml }}
{{- end }}
{{- end }}
{{- end }}

{{- define "dagmar.volumeClaim" -}}
- metadata: {name: data}
  spec:
    accessModes: [ReadWriteOnce]
    {{- with .storageClass }}
    storageClassName: {{ quote . }}
    {{- end }}
    resources:
      requests: {storage: {{ quote .size }}}
{{- end }}

{{/* What all containers of a coordinator's pod have. */}}
{{- define "dagmar.restrictedContainer" -}}
imagePullPolicy: {{ .Values.images.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}
