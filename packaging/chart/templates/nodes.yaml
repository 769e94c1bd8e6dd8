{{- if not .Values.restore.from }}
{{- $name := .Release.Name }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: { app: {{ $name }} }
spec:
  # Nodes find each other, and clients find nodes, before any of them is ready.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: {{ $name }} }
  ports:
    - { name: client, port: 7420 }
    - { name: peer, port: 7421 }
    - { name: gossip, port: 7422, protocol: UDP }
    - { name: admin, port: 7423 }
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
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: { app: {{ $name }} }
  # For guards.yaml. The API server would rewrite the size in the template.
  annotations: { swarmmq/size: {{ .Values.storage.size | quote }}, swarmmq/class: {{ .Values.storage.class | quote }} }
spec:
  serviceName: {{ $name }}
  replicas: {{ .Values.nodes }}
  # A node is ready when its replicas are in sync, which needs the others.
  podManagementPolicy: Parallel
  selector: { matchLabels: { app: {{ $name }} } }
  template:
    metadata:
      labels: {{ toJson (merge (dict "app" $name) .Values.podLabels) }}
      {{- /* A StatefulSet that is created again, for larger volumes, must describe the pods that run. */}}
      {{- $set := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
      {{- $running := dig "spec" "template" (lookup "v1" "Pod" .Release.Namespace (print $name "-0")) $set }}
      {{- $restart := pick (dig "metadata" "annotations" (dict) $running) "kubectl.kubernetes.io/restartedAt" }}
      annotations: {{ toJson (merge $restart (dict "kubectl.kubernetes.io/default-container" "node") .Values.podAnnotations) }}
    spec:
      # A rollout ignores the budget, and lower pods that are down. So the node itself waits.
      terminationGracePeriodSeconds: {{ int .Values.stopWaitSeconds }}
      {{- include "swarmmq.pod" . | nindent 6 }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      priorityClassName: {{ .Values.priorityClassName | quote }}
      {{- if .Values.affinity }}
      affinity: {{ toJson .Values.affinity }}
      {{- else }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector: { matchLabels: { app: {{ $name }} } }
      {{- end }}
      topologySpreadConstraints:
        - topologyKey: {{ .Values.zoneLabel }}
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: { matchLabels: { app: {{ $name }} } }
      {{- /* The node sees only its own files. A mount with `subPath` would never follow a Secret. */}}
      {{- $mirror := include "swarmmq.container" . | fromYaml }}
      {{- $podName := dict "name" "POD_NAME" "valueFrom" (dict "fieldRef" (dict "fieldPath" "metadata.name")) }}
      {{- $_ := set $mirror "env" (list $podName) }}
      {{- $_ = set $mirror "volumeMounts" (list (dict "name" "secrets" "mountPath" "/secrets") (dict "name" "files" "mountPath" "/etc/swarmmq")) }}
      {{- $small := dict "cpu" "100m" "memory" "64Mi" }}
      {{- $_ = set $mirror "resources" (dict "limits" $small "requests" (dict "cpu" "10m" "memory" "16Mi")) }}
      initContainers:
        - name: first-files
          args: [mirror, /secrets/$(POD_NAME), /etc/swarmmq]
          {{- toYaml $mirror | nindent 10 }}
      containers:
        - name: node
          {{- include "swarmmq.container" . | nindent 10 }}
          args: [node, --config, /etc/swarmmq/node.toml, --stop-when-safe]
          env:
            # Kubernetes copies this label from the machine to the pod. Empty: it has none.
            - name: SWARMMQ_ZONE
              valueFrom: { fieldRef: { fieldPath: "metadata.labels['{{ .Values.zoneLabel }}']" } }
            - { name: SWARMMQ_LOG, value: {{ .Values.log | quote }} }
            {{- range .Values.env }}
            - {{ toJson . }}
            {{- end }}
          ports:
            - { name: client, containerPort: 7420 }
            - { name: peer, containerPort: 7421 }
            - { name: gossip, containerPort: 7422, protocol: UDP }
            - { name: admin, containerPort: 7423 }
          livenessProbe:
            httpGet: { path: /livez, port: admin }
            timeoutSeconds: 5
            periodSeconds: 5
            failureThreshold: 6
            # The grace period of the pod is for nodes that still serve.
            terminationGracePeriodSeconds: 15
          readinessProbe:
            httpGet: { path: /readyz, port: admin }
            timeoutSeconds: 5
            periodSeconds: 2
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/swarmmq }
            - { name: files, mountPath: /etc/swarmmq, readOnly: true }
            {{- range .Values.volumeMounts }}
            - {{ toJson . }}
            {{- end }}
        - name: files
          args: [mirror, /secrets/$(POD_NAME), /etc/swarmmq, --follow]
          {{- toYaml $mirror | nindent 10 }}
        {{- range .Values.sidecars }}
        - {{ toJson . }}
        {{- end }}
      volumes:
        - { name: files, emptyDir: { medium: Memory, sizeLimit: 16Mi } }
        # Lists the Secrets of future nodes too, so that scaling restarts no pod.
        - name: secrets
          projected:
            defaultMode: 0440
            sources:
              {{- range until (int .Values.nodesMax) }}
              {{- include "swarmmq.files" (dict "root" $ "ordinal" .) | nindent 14 }}
              {{- end }}
        {{- range .Values.volumes }}
        - {{ toJson . }}
        {{- end }}
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        {{- include "swarmmq.claim" . | nindent 8 }}
{{- end }}
