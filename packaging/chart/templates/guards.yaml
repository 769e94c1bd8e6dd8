{{- /*
Renders nothing, and refuses what would lose data or a majority. `helm template` sees no cluster, so
there only the first checks work; the nodes and `restore` then refuse by themselves.
*/}}
{{- $name := include "swarmmq.name" . }}
{{- $nodes := int .Values.nodes }}
{{- if and .Values.restore.from (eq $name .Release.Name) }}
{{- fail (printf "a restore is a release of its own; nothing was changed. Give restore.from only to a release named %s-restore, and install %s when that has succeeded" $name $name) }}
{{- end }}
{{- if and .Values.restore.at (not .Values.restore.from) }}
{{- fail "restore.at needs restore.from; nothing was changed" }}
{{- end }}
{{- range list .Values.backup.to .Values.restore.from }}
{{- if and (hasPrefix "/" .) (not $.Values.backup.claim) }}
{{- fail (printf "%s is on no volume; nothing was changed. Set backup.claim, or use s3://BUCKET/PREFIX" .) }}
{{- end }}
{{- end }}
{{- if and .Values.restore.from (eq .Values.restore.from .Values.backup.to) }}
{{- fail "a restored cluster needs a location of its own; nothing was changed. Give backup.to a new prefix" }}
{{- end }}
{{- if gt $nodes (int .Values.nodesMax) }}
{{- fail (printf "nodes is %d, more than nodesMax; nothing was changed. Raise nodesMax first, which restarts the pods" $nodes) }}
{{- end }}

{{- /* The chart cannot ask the nodes who the members are, so the Secrets stand for them. */}}
{{- $secrets := lookup "v1" "Secret" .Release.Namespace "" }}
{{- if $secrets }}
{{- $names := list }}
{{- range $secrets.items }}{{ $names = append $names .metadata.name }}{{ end }}
{{- range $node := untilStep 64 0 -1 }}
{{- $secret := printf "%s-node-%d" $name $node }}
{{- if and (gt $node $nodes) (has $secret $names) }}
{{- fail (printf "nodes is %d, but node %d has a Secret and may be a member; nothing was changed. Stopping members can take the majority from shards. Run `swarmmq node remove %d`, then `kubectl delete secret %s`, or keep the node" $nodes $node $node $secret) }}
{{- else if and (le $node $nodes) (not (has $secret $names)) }}
{{- fail (printf "node %d has no Secret; nothing was changed. Write its directory with `swarmmq cluster prepare` or `swarmmq cluster add`, then run `kubectl create secret generic %s --from-file=prepared/node-%d`" $node $secret $node) }}
{{- end }}
{{- end }}
{{- if and .Values.certificates.fromTlsSecrets (not .Values.certificates.issuerRef) }}
{{- range $node := untilStep 1 (add1 $nodes | int) 1 }}
{{- if not (has (printf "%s-node-%d-tls" $name $node) $names) }}
{{- fail (printf "node %d has no Secret %s-node-%d-tls; nothing was changed. Create it, or set certificates.issuerRef" $node $name $node) }}
{{- end }}
{{- end }}
{{- end }}
{{- if and .Values.backup.to (not (has (printf "%s-backup" $name) $names)) }}
{{- fail (printf "backups need a Secret; nothing was changed. Run `swarmmq access add backup --allow 'admin:*' --out backup.keyring`, then `kubectl create secret generic %s-backup --from-file=backup.keyring`" $name) }}
{{- end }}
{{- end }}

{{- if .Values.restore.from }}
{{- range until (int .Values.nodesMax) }}
{{- $claim := lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (printf "data-%s-%d" $name .) }}
{{- if and $claim (not (dig "metadata" "annotations" "swarmmq/restore" "" $claim)) }}
{{- fail (printf "the volume %s may belong to a cluster; nothing was changed. A restore needs empty volumes: use another namespace, or, if its messages may go, run `helm uninstall %s --wait` and `kubectl delete persistentvolumeclaim -l app=%s`" $claim.metadata.name $name $name) }}
{{- end }}
{{- end }}
{{- end }}

{{- $set := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $job := lookup "batch/v1" "Job" .Release.Namespace (printf "%s-restore" $name) }}
{{- if and $job (not $set) (not .Values.restore.from) (not (dig "status" "succeeded" 0 $job)) }}
{{- fail (printf "the restore has not succeeded, and the nodes would create an empty cluster; nothing was changed. Read `kubectl logs job/%s-restore`. To try other values, run `helm uninstall %s-restore --wait` and install that again" $name $name) }}
{{- end }}

{{- with $set }}
{{- $size := dig "metadata" "annotations" "swarmmq/size" $.Values.storage.size . }}
{{- if ne (dig "metadata" "annotations" "swarmmq/class" $.Values.storage.class .) $.Values.storage.class }}
{{- fail (printf "volumes cannot change their class; nothing was changed. Run `kubectl delete statefulset %s --cascade=orphan`, which stops no pod, and this upgrade again. Then delete one pod at a time together with its claim, and wait for `swarmmq status --wait nodes-healthy` after each" $name) }}
{{- end }}
{{- if ne $size $.Values.storage.size }}
{{- fail (printf "the volumes have %s, and a StatefulSet cannot change that; nothing was changed. They cannot shrink. To let them grow, run `kubectl get persistentvolumeclaims -l app=%s -o name | xargs kubectl patch -p '{\"spec\":{\"resources\":{\"requests\":{\"storage\":\"%s\"}}}}'`, then `kubectl delete statefulset %s --cascade=orphan`, which stops no pod, and this upgrade again" $size $name $.Values.storage.size $name) }}
{{- end }}
{{- range until (int (min $nodes .spec.replicas)) }}
{{- $pod := lookup "v1" "Pod" $.Release.Namespace (printf "%s-%d" $name .) }}
{{- $ready := false }}
{{- range dig "status" "conditions" (list) $pod }}
{{- $ready = or $ready (and (eq .type "Ready") (eq .status "True")) }}
{{- end }}
{{- if not (or $ready $.Values.upgradeWithPodsDown) }}
{{- fail (printf "pod %s-%d is not ready; nothing was changed. Repair it first. If this upgrade is the repair, add `--set upgradeWithPodsDown=true`: other pods still stop only when the cluster can do without them" $name .) }}
{{- end }}
{{- end }}
{{- end }}
