{{- $backup := .Values.backup }}
{{- if and $backup.to (not .Values.restore.from) }}
{{- $name := printf "%s-backup" .Release.Name }}
{{- $container := include "swarmmq.backupContainer" (dict "root" . "mounts" (list (dict "name" "keys" "mountPath" "/keys" "readOnly" true))) }}
{{- $servers := join "," $backup.servers | default (include "swarmmq.servers" .) }}
{{- $create := list "backup" "create" "--to" $backup.to "--servers" $servers "--keyring" "/keys/backup.keyring" }}
{{- if not $backup.schedule }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: { app: {{ $name }} }
spec:
  # One command follows into a location.
  strategy: { type: Recreate }
  selector: { matchLabels: { app: {{ $name }} } }
  template:
    metadata: { labels: { app: {{ $name }} } }
    spec:
      {{- include "swarmmq.backupPod" . | nindent 6 }}
      containers:
        - name: follow
          args: {{ toJson (append $create "--follow") }}
          {{- $container | nindent 10 }}
---
{{- end }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}
  labels: { app: {{ $name }} }
spec:
  schedule: {{ $backup.schedule | default "17 3 * * *" | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      template:
        metadata: { labels: { app: {{ $name }}-job } }
        spec:
          restartPolicy: Never
          {{- include "swarmmq.backupPod" . | nindent 10 }}
          {{- if $backup.schedule }}
          initContainers:
            - name: create
              args: {{ toJson $create }}
              {{- $container | nindent 14 }}
          {{- else if $backup.claim }}
          # Most volumes are mounted on one machine at a time.
          affinity:
            podAffinity:
              requiredDuringSchedulingIgnoredDuringExecution:
                - topologyKey: kubernetes.io/hostname
                  labelSelector: { matchLabels: { app: {{ $name }} } }
          {{- end }}
          containers:
            - name: prune
              args: {{ toJson (list "backup" "prune" "--yes" "--from" $backup.to "--keep" $backup.keep) }}
              {{- $container | nindent 14 }}
{{- end }}
