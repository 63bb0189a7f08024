{{- $name := include "dagmar.name" . }}
# For clients: any coordinator that is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "dagmar.labels" . | nindent 4 }}
  annotations: {{- toYaml .Values.service.annotations | nindent 4 }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "dagmar.coordinatorSelector" . | nindent 4 }}
  ports:
    - {name: dagmar, port: {{ .Values.service.port }}, targetPort: dagmar}
---
# A stable name for each coordinator. They must find each other in order to become ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-coordinator
  labels: {{- include "dagmar.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "dagmar.coordinatorSelector" . | nindent 4 }}
  ports:
    - {name: dagmar, port: 7420, targetPort: dagmar}
