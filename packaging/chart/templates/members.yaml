{{- /*
Renders nothing. The chart cannot ask the nodes who the members are, so the Secrets stand for them:
there must be one for each node, and none beyond. `helm template` sees no cluster, and no Secrets.
*/}}
{{- $nodes := int .Values.nodes }}
{{- if gt $nodes (int .Values.nodesMax) }}
{{- fail (printf "nodes is %d, more than nodesMax; nothing was changed. Raise nodesMax first, which restarts the pods" $nodes) }}
{{- end }}
{{- $secrets := lookup "v1" "Secret" .Release.Namespace "" }}
{{- if $secrets }}
{{- $names := list }}
{{- range $secrets.items }}{{ $names = append $names .metadata.name }}{{ end }}
{{- range $node := untilStep 64 0 -1 }}
{{- $secret := printf "%s-node-%d" $.Release.Name $node }}
{{- if and (gt $node $nodes) (has $secret $names) }}
{{- fail (printf "nodes is %d, but node %d has a Secret and may be a member; nothing was changed. Stopping members can take the majority from shards. Run `swarmmq node remove %d`, then `kubectl delete secret %s`, or keep the node" $nodes $node $node $secret) }}
{{- else if and (le $node $nodes) (not (has $secret $names)) }}
{{- fail (printf "node %d has no Secret; nothing was changed. Write its directory with `swarmmq cluster prepare` or `swarmmq cluster add`, then run `kubectl create secret generic %s --from-file=prepared/node-%d`" $node $secret $node) }}
{{- end }}
{{- end }}
{{- end }}
