{{- $name := include "dagmar.name" . }}
{{- $values := .Values.coordinator }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}-coordinator
  labels: {{- include "dagmar.labels" . | nindent 4 }}
spec:
  replicas: 3
  serviceName: {{ $name }}-coordinator
  # No coordinator is ready without the others. Upgrades still replace one at a time.
  podManagementPolicy: Parallel
  minReadySeconds: {{ $values.minReadySeconds }}
  selector:
    matchLabels: {{- include "dagmar.coordinatorSelector" . | nindent 6 }}
  volumeClaimTemplates: {{- include "dagmar.volumeClaim" $values.volume | nindent 4 }}
  template:
    metadata:
      labels:
        {{- include "dagmar.coordinatorSelector" . | nindent 8 }}
        {{- with $values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      annotations:
        kubectl.kubernetes.io/default-container: coordinator
        checksum/scripts: {{ (.Files.Glob "scripts/*").AsConfig | sha256sum | quote }}
        {{- with $values.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      serviceAccountName: {{ $name }}-coordinator
      {{- include "dagmar.podSettings" (list . $values) | nindent 6 }}
      {{- if not $values.affinity }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
            - weight: 100
              podAffinityTerm:
                topologyKey: {{ . }}
                labelSelector:
                  matchLabels: {{- include "dagmar.coordinatorSelector" $ | nindent 20 }}
            {{- end }}
      {{- end }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        fsGroup: 1000
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        - name: authority
          image: {{ quote .Values.images.worker }}
          {{- include "dagmar.restrictedContainer" . | nindent 10 }}
          command: [sh, /scripts/install-authority]
          env:
            - {name: AUTHORITY_SECRET, value: {{ include "dagmar.authoritySecret" . | quote }}}
          resources: {{- toYaml $values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
            - {name: scripts, mountPath: /scripts}
            - {name: kubernetes, mountPath: /kubernetes}
        {{- if $values.restore }}
        - name: restore
          image: {{ quote .Values.images.worker }}
          {{- include "dagmar.restrictedContainer" . | nindent 10 }}
          command: [sh, /scripts/restore, {{ quote .Values.store.url }}, {{ include "dagmar.members" . | quote }}]
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
          {{- include "dagmar.storeEnvironment" (list . $values) | indent 10 }}
          resources: {{- toYaml $values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
            - {name: scripts, mountPath: /scripts}
            {{- with $values.extraVolumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
        {{- end }}
      containers:
        - name: coordinator
          image: {{ quote .Values.images.coordinator }}
          {{- include "dagmar.restrictedContainer" . | nindent 10 }}
          args:
            - coordinator
            # The volume itself belongs to root, and a data directory must be private.
            - --data=/data/coordinator
            - --listen=0.0.0.0:7420
            - --advertise=$(POD_NAME){{ include "dagmar.addressSuffix" . }}
            - --members={{ include "dagmar.members" . }}
            - {{ printf "--store=%s" .Values.store.url | quote }}
            - --cache-size={{ $values.cacheSize }}
            - --log-format={{ .Values.logFormat }}
            {{- with .Values.sso.existingSecret }}
            - --sso=/sso/sso.toml
            {{- end }}
            {{- with $values.extraArgs }}{{ toYaml . | nindent 12 }}{{ end }}
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            # The other container, and commands in `kubectl exec`, find the local token here.
            - {name: XDG_RUNTIME_DIR, value: /tmp}
            - {name: DAGMAR_ADDR, value: 127.0.0.1}
          {{- include "dagmar.storeEnvironment" (list . $values) | indent 10 }}
          ports:
            - {name: dagmar, containerPort: 7420}
          # A long log takes a while to replay.
          startupProbe:
            httpGet: {path: /livez, port: dagmar, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /livez, port: dagmar, scheme: HTTPS}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: dagmar, scheme: HTTPS}
            periodSeconds: 5
            timeoutSeconds: 5
          resources: {{- toYaml $values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
            {{- with .Values.sso.existingSecret }}
            - {name: sso, mountPath: /sso}
            {{- end }}
            {{- with $values.extraVolumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
        - name: tokens
          image: {{ quote .Values.images.worker }}
          {{- include "dagmar.restrictedContainer" . | nindent 10 }}
          command: [sh, /scripts/publish-tokens]
          env:
            - {name: XDG_RUNTIME_DIR, value: /tmp}
            - {name: AUTHORITY_SECRET, value: {{ include "dagmar.authoritySecret" . | quote }}}
            - {name: JOIN_SECRET, value: {{ $name }}-join}
            {{- if .Values.podMonitor.enabled }}
            - {name: METRICS_SECRET, value: {{ $name }}-metrics}
            {{- end }}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
            limits: {memory: 256Mi}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            - {name: scripts, mountPath: /scripts}
            - {name: kubernetes, mountPath: /kubernetes}
      volumes:
        - {name: tmp, emptyDir: {}}
        - {name: scripts, configMap: {name: {{ $name }}-scripts}}
        # Credentials for the Kubernetes API, which the coordinator's own container does not get.
        - name: kubernetes
          projected:
            sources:
              - serviceAccountToken: {path: token}
              - configMap: {name: kube-root-ca.crt}
              - downwardAPI:
                  items:
                    - {path: namespace, fieldRef: {fieldPath: metadata.namespace}}
        {{- with .Values.sso.existingSecret }}
        - {name: sso, secret: {secretName: {{ quote . }}}}
        {{- end }}
        {{- with $values.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-scripts
  labels: {{- include "dagmar.labels" . | nindent 4 }}
data: {{- (.Files.Glob "scripts/*").AsConfig | nindent 2 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}-coordinator
  labels: {{- include "dagmar.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "dagmar.coordinatorSelector" . | nindent 6 }}
