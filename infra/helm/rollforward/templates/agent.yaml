{{- $agent := list . "agent" }}
{{- include "rollforward.statefulSetCompanions" $agent }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}-agent
  labels: {{- include "rollforward.labels" . | nindent 4 }}
spec:
  {{- include "rollforward.statefulSet" $agent | nindent 2 }}
  template:
    metadata:
      labels: {{- include "rollforward.podLabels" $agent | nindent 8 }}
      annotations: {{- include "rollforward.files" $agent | nindent 8 }}
    spec:
      {{- include "rollforward.pod" $agent | nindent 6 }}
      # Drivers finish their batches and take snapshots.
      terminationGracePeriodSeconds: 80
      containers:
        - {{- include "rollforward.container" $agent | nindent 10 }}
          args:
            - rollforward
            - agent
            - --name=$(ROLLFORWARD_POD_NAME)
            - --stop-drivers
            - --listen=$(POD_IP):8089
            - --advertise=$(ROLLFORWARD_POD_NAME).{{ include "rollforward.domain" $agent }}
            - --tls
            - --resume-timeout={{ .Values.agent.resumeTimeoutSeconds | default 600 }}
          env:
            {{- include "rollforward.env" . | nindent 12 }}
            {{- include "rollforward.controlEnv" . | nindent 12 }}
            {{- include "rollforward.serverEnv" . | nindent 12 }}
            - name: ROLLFORWARD_POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            {{- if .Values.executors.enabled }}
            # Only agents get the master. Other pods inspect a script with a local Spark when they deploy it.
            - {name: ROLLFORWARD_SPARK_MASTER, value: {{ printf "k8s://%s" .Values.executors.apiServer | quote }}}
            - {name: ROLLFORWARD_SPARK_DRIVER_HOST, value: $(POD_IP)}
            - {name: ROLLFORWARD_SPARK_SECRET_FILE, value: /etc/rollforward-spark/key}
            # Spark's Kubernetes client reads this file again when the token is rotated, unlike Spark's oauthTokenFile.
            - {name: KUBERNETES_AUTH_SERVICEACCOUNT_TOKEN, value: /var/run/secrets/kubernetes.io/serviceaccount/token}
            - {name: KUBERNETES_CERTS_CA_FILE, value: /var/run/secrets/kubernetes.io/serviceaccount/ca.crt}
            - {name: KUBERNETES_AUTH_TRYKUBECONFIG, value: "false"}
            {{- end }}
          ports:
            - {name: https, containerPort: 8089}
          startupProbe: {httpGet: {path: /live, port: https, scheme: HTTPS}, periodSeconds: 2, timeoutSeconds: 5, failureThreshold: 90}
          # A rolling update waits until the pipelines that were healthy run again.
          readinessProbe: {httpGet: {path: /resumed, port: https, scheme: HTTPS}, periodSeconds: 5, timeoutSeconds: 5}
          # A restart ends all of the agent's drivers.
          livenessProbe: {httpGet: {path: /live, port: https, scheme: HTTPS}, periodSeconds: 15, timeoutSeconds: 10, failureThreshold: 8}
          resources: {{ toJson .Values.agent.resources }}
          volumeMounts: {{- include "rollforward.volumeMounts" $agent | nindent 12 }}
      volumes: {{- include "rollforward.volumes" $agent | nindent 8 }}
