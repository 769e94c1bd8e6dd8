{{- if not .Values.restore.from }}
{{- if .Values.monitoring.enabled }}
{{- $name := .Release.Name }}
{{- $labels := toJson (merge (dict "app" $name) .Values.monitoring.labels) }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  selector: { matchLabels: { app: {{ $name }} } }
  endpoints:
    - port: admin
      interval: 15s
      # All nodes have the same token.
      authorization: { credentials: { name: {{ $name }}-node-1, key: metrics.token } }
      # The alerts take one job for one cluster.
      relabelings: [{ action: replace, targetLabel: job, replacement: {{ .Release.Namespace }}/{{ $name }} }]
{{- if .Values.monitoring.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  {{- .Files.Get "alerts.yaml" | trim | nindent 2 }}
    # The rules above know a cluster only from its series. This one needs none.
    - name: swarmmq-release
      rules:
        - alert: SwarmMQNeverScraped
          expr: absent_over_time(up{job="{{ .Release.Namespace }}/{{ $name }}"}[7d])
          for: 15m
          labels: { severity: critical }
          annotations:
            summary: Prometheus has never found a node of this release, or not for a week
            runbook: docs/operate/monitoring.md#alerts
{{- end }}
{{- end }}
{{- end }}
