{{- range $pool, $overrides := .Values.workerPools }}
{{- $values := mergeOverwrite (deepCopy $.Values.worker) $overrides }}
{{- $name := printf "%s-worker-%s" (include "dagmar.name" $) $pool }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels: {{- include "dagmar.labels" $ | nindent 4 }}
  annotations: {{- toYaml $values.serviceAccountAnnotations | nindent 4 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "dagmar.labels" $ | nindent 4 }}
spec:
  replicas: {{ $values.replicas }}
  serviceName: {{ $name }}
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "dagmar.workerSelector" $ | nindent 6 }}
      dagmar-pool: {{ quote $pool }}
  volumeClaimTemplates: {{- include "dagmar.volumeClaim" $values.volume | nindent 4 }}
  template:
    metadata:
      labels:
        {{- include "dagmar.workerSelector" $ | nindent 8 }}
        dagmar-pool: {{ quote $pool }}
        {{- with $values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      annotations: {{- toYaml $values.podAnnotations | nindent 8 }}
    spec:
      serviceAccountName: {{ $name }}
      {{- include "dagmar.podSettings" (list $ $values) | nindent 6 }}
      terminationGracePeriodSeconds: {{ int $values.terminationGracePeriodSeconds }}
      # The pod's pause process then collects orphaned processes.
      shareProcessNamespace: true
      containers:
        - name: worker
          image: {{ $values.image | default $.Values.images.worker | quote }}
          imagePullPolicy: {{ $.Values.images.pullPolicy }}
          securityContext: {{- toYaml $values.securityContext | nindent 12 }}
          # The token changes every hour, and with a new token the worker would join as a new one.
          command:
            - sh
            - -c
            - |
              [ -e /data/worker/certificate.pem ] || set -- "$@" --token-file=/join/token
              exec dagmar "$@"
            - sh
          args:
            - worker
            - --data=/data/worker
            - --join={{ include "dagmar.members" $ }}
            - --cpus=$(CPUS)
            - --resource=memory=$(MEMORY)MiB
            - --cache-size={{ $values.cacheSize }}
            - --log-format={{ $.Values.logFormat }}
            # No step outlives its pod. The last 30 seconds are for stopping and reporting steps.
            - --drain-timeout={{ max 0 (sub (int $values.terminationGracePeriodSeconds) 30) }}s
            {{- range $key, $value := merge (dict) $values.labels (dict "pool" $pool) }}
            - {{ printf "--label=%s=%s" $key $value | quote }}
            {{- end }}
            {{- range $values.namespaces }}
            - {{ printf "--namespace=%s" . | quote }}
            {{- end }}
            {{- range $variable, $secret := $values.secrets }}
            {{- with $secret.namespaces }}
            - {{ printf "--secret=%s:%s" (join "+" .) $variable | quote }}
            {{- else }}
            - {{ printf "--secret=%s" $variable | quote }}
            {{- end }}
            {{- end }}
            {{- with $values.extraArgs }}{{ toYaml . | nindent 12 }}{{ end }}
          env:
            - {name: DAGMAR_METRICS_LISTEN, value: "0.0.0.0:7430"}
            - {name: CPUS, valueFrom: {resourceFieldRef: {resource: requests.cpu}}}
            - {name: MEMORY, valueFrom: {resourceFieldRef: {resource: requests.memory, divisor: 1Mi}}}
            {{- range $variable, $key := $values.secrets }}
            - {name: {{ quote $variable }}, valueFrom: {secretKeyRef: {{ toJson (omit $key "namespaces") }}}}
            {{- end }}
            {{- with $values.extraEnv }}{{ toYaml . | nindent 12 }}{{ end }}
          {{- with $values.existingSecret }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          ports:
            - {name: metrics, containerPort: 7430}
          # A restart ends all steps, so a busy worker gets plenty of time.
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            timeoutSeconds: 10
            failureThreshold: 30
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
          resources: {{- toYaml $values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
            - {name: join, mountPath: /join}
            {{- with $values.extraVolumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        # Naming the key makes a new pod wait until the coordinators have published a token.
        - name: join
          secret:
            secretName: {{ include "dagmar.name" $ }}-join
            items:
              - {key: token, path: token, mode: 256} # 0400
        {{- with $values.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
{{- end }}
