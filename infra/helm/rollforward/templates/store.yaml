{{- $store := list . "store" }}
{{- include "rollforward.statefulSetCompanions" $store }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}-store
  labels: {{- include "rollforward.labels" . | nindent 4 }}
spec:
  {{- include "rollforward.statefulSet" $store | nindent 2 }}
  template:
    metadata:
      labels: {{- include "rollforward.podLabels" $store | nindent 8 }}
      annotations: {{- include "rollforward.files" $store | nindent 8 }}
    spec:
      {{- include "rollforward.pod" $store | nindent 6 }}
      terminationGracePeriodSeconds: 30
      containers:
        - {{- include "rollforward.container" $store | nindent 10 }}
          args:
            - python
            - -m
            - pipelines.store_server
            - --listen=tls://$(POD_IP):9400
            - --health-port=9401
            - --states=/data/states
          env:
            {{- include "rollforward.env" . | nindent 12 }}
            {{- include "rollforward.serverEnv" . | nindent 12 }}
          ports:
            - {name: flight, containerPort: 9400}
            - {name: health, containerPort: 9401}
          startupProbe: {httpGet: {path: /healthz, port: health}, periodSeconds: 2, timeoutSeconds: 5, failureThreshold: 90}
          # A rolling update waits until this server has its tasks back. Drivers reach it before it is ready.
          readinessProbe: {httpGet: {path: /readyz, port: health}, periodSeconds: 5, timeoutSeconds: 5}
          # A restore can delay the answer.
          livenessProbe: {httpGet: {path: /healthz, port: health}, periodSeconds: 15, timeoutSeconds: 10, failureThreshold: 8}
          resources: {{ toJson .Values.store.resources }}
          volumeMounts: {{- include "rollforward.volumeMounts" $store | nindent 12 }}
      volumes: {{- include "rollforward.volumes" $store | nindent 8 }}
