{{- if not .Values.restore.from }}
{{- if (.Values.sqs).replicas }}
{{- $sqs := .Values.sqs }}
{{- $name := printf "%s-sqs" .Release.Name }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: { app: {{ $name }} }
spec:
  selector: { app: {{ $name }} }
  ports:
    - { name: https, port: 9324, targetPort: https }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app: {{ $name }} } }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: { app: {{ $name }} }
spec:
  replicas: {{ int $sqs.replicas }}
  strategy: { rollingUpdate: { maxUnavailable: 0 } }
  selector: { matchLabels: { app: {{ $name }} } }
  template:
    metadata:
      labels: {{ toJson (merge (dict "app" $name) $sqs.podLabels) }}
      annotations: {{ toJson $sqs.podAnnotations }}
    spec:
      # 5 s before SIGTERM, and up to 15 s for the requests under way.
      terminationGracePeriodSeconds: 30
      {{- include "swarmmq.pod" . | nindent 6 }}
      nodeSelector: {{ toJson $sqs.nodeSelector }}
      tolerations: {{ toJson $sqs.tolerations }}
      affinity:
        # Not "required": that also holds in reverse, and could keep a node from its local volume.
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector: { matchLabels: { app: {{ .Release.Name }} } }
            - weight: 20
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector: { matchLabels: { app: {{ $name }} } }
      containers:
        - name: sqs
          {{- include "swarmmq.container" . | nindent 10 }}
          args:
            - sqs
            - --listen=0.0.0.0:9324
            - {{ printf "--servers=%s" (join "," $sqs.servers | default (include "swarmmq.servers" .)) | quote }}
            - --credentials=/keys/keys.toml
            - --certificate=/tls/tls.crt
            - --certificate-key=/tls/tls.key
            {{- with $sqs.publicUrl }}
            - {{ printf "--public-url=%s" . | quote }}
            {{- end }}
            {{- with $sqs.account }}
            - {{ printf "--account=%s" . | quote }}
            {{- end }}
          env:
            - name: SWARMMQ_ZONE
              valueFrom: { fieldRef: { fieldPath: "metadata.labels['{{ .Values.zoneLabel }}']" } }
          ports:
            - { name: https, containerPort: 9324 }
          livenessProbe:
            httpGet: { path: /livez, port: https, scheme: HTTPS }
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /readyz, port: https, scheme: HTTPS }
            timeoutSeconds: 5
            periodSeconds: 2
          {{- if semverCompare ">=1.30-0" .Capabilities.KubeVersion.Version }}
          # The Service still sends new connections for a moment after the pod was deleted.
          lifecycle: { preStop: { sleep: { seconds: 5 } } }
          {{- end }}
          resources: {{ toJson $sqs.resources }}
          volumeMounts:
            - { name: keys, mountPath: /keys, readOnly: true }
            - { name: tls, mountPath: /tls, readOnly: true }
      volumes:
        - { name: keys, secret: { secretName: {{ $name }}, defaultMode: 0440 } }
        - { name: tls, secret: { secretName: {{ $name }}-tls, defaultMode: 0440 } }
{{- end }}
{{- end }}
