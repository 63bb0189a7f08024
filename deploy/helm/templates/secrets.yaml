{{- /*
The coordinators' pods fill these Secrets, so no key passes through Helm. They are created here
because RBAC cannot restrict `create` to a name.
*/}}
{{- $name := include "dagmar.name" . }}
{{- $secrets := list "join" }}
{{- if not .Values.authority.existingSecret }}{{ $secrets = append $secrets "authority" }}{{ end }}
{{- if .Values.podMonitor.enabled }}{{ $secrets = append $secrets "metrics" }}{{ end }}
{{- range $secrets }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-{{ . }}
  labels: {{- include "dagmar.labels" $ | nindent 4 }}
  {{- if eq . "authority" }}
  annotations:
    # Like the volumes, it outlives the release.
    helm.sh/resource-policy: keep
  {{- end }}
---
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}-coordinator
  labels: {{- include "dagmar.labels" . | nindent 4 }}
  annotations: {{- toYaml .Values.coordinator.serviceAccountAnnotations | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-coordinator
  labels: {{- include "dagmar.labels" . | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get]
    resourceNames: [{{ include "dagmar.authoritySecret" . | quote }}]
  - apiGroups: [""]
    resources: [secrets]
    verbs: [patch]
    resourceNames:
      {{- range $secrets }}
      - {{ $name }}-{{ . }}
      {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-coordinator
  labels: {{- include "dagmar.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-coordinator}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-coordinator, namespace: {{ quote .Release.Namespace }}}
