{{- $settings := deepCopy .Values.settings }}
{{- $_ := required "set settings.bootstrap_servers to your Kafka brokers" $settings.bootstrap_servers }}
{{- if not (regexMatch "^(s3|gs|az|abfss)://" (toString $settings.snapshot_url)) }}
  {{- fail "set settings.snapshot_url to an s3://, gs://, az:// or abfss:// URL, which every store server can reach" }}
{{- end }}
{{- range list "home" "metastore_url" "spark_master" "spark_driver_host" "store_server_addresses" "variables_key" }}
  {{- if hasKey $settings . }}{{ fail (printf "remove settings.%s: the chart sets it" .) }}{{ end }}
{{- end }}
{{- range $table := list "kafka" "schema_registry" "spark_conf" }}
  {{- range $key, $_ := get $settings $table | default dict }}
    {{- if regexMatch "(?i)(password|secret|secret\\.key|user\\.info|key\\.pem|token)$" $key }}
      {{- fail (printf "settings.%s has the secret %s: put it into ROLLFORWARD_%s, as JSON, in one of envSecrets" $table $key (upper $table)) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- if regexMatch "://[^/@\"]*:[^/@\"]*@" (toJson $settings) }}
  {{- fail "a URL in settings has a password: set it as a ROLLFORWARD_ variable in one of envSecrets" }}
{{- end }}
{{- if lt (int .Values.store.replicas) 1 }}{{ fail "store.replicas must be at least 1" }}{{ end }}

{{- $servers := list }}
{{- range until (int .Values.store.replicas) }}
  {{- $servers = append $servers (printf "tls://%s-store-%d.%s:9400" $.Release.Name . (include "rollforward.domain" (list $ "store"))) }}
{{- end }}
{{- $_ = set $settings "store_server_addresses" $servers }}
{{- if .Values.executors.enabled }}
  {{- $_ = set $settings "spark_conf" (merge (dict
    "spark.kubernetes.namespace" .Release.Namespace
    "spark.kubernetes.container.image" (include "rollforward.image" .)
    "spark.kubernetes.container.image.pullPolicy" .Values.image.pullPolicy
    "spark.kubernetes.executor.podTemplateFile" "/etc/rollforward/executor.yaml"
    "spark.kubernetes.executor.podTemplateContainerName" "executor"
  ) ($settings.spark_conf | default dict)) }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-config
  labels: {{- include "rollforward.labels" . | nindent 4 }}
data:
  rollforward.toml: | {{- toToml $settings | nindent 4 }}
  {{- if .Values.executors.enabled }}
  {{- $executor := list . "executor" }}
  executor.yaml: |
    apiVersion: v1
    kind: Pod
    metadata:
      labels: {{- include "rollforward.podLabels" $executor | nindent 8 }}
    spec:
      {{- include "rollforward.pod" $executor | nindent 6 }}
      containers:
        - {{- include "rollforward.container" $executor | nindent 10 }}
          args: [python, -m, pipelines.spark.executor]
          # Spark downloads a script's jars and files into it.
          workingDir: /data
          env: {{- include "rollforward.env" . | nindent 12 }}
          volumeMounts:
            - {name: spark-local-dir-1, mountPath: /data}
            {{- include "rollforward.volumeMounts" $executor | nindent 12 }}
      volumes:
        - {name: spark-local-dir-1, emptyDir: {}}
        {{- include "rollforward.volumes" $executor | nindent 8 }}
  {{- end }}
