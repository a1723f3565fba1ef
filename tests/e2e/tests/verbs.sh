#!/bin/bash
# Every verb of kubectl that speaks with a cluster, and what each must say.
# verbs.sh KUBECTL NAMESPACE BUSYBOX-IMAGE, with KUBECONFIG set, in a directory for scratch.
set -euo pipefail
namespace=$2 image=$3
kubectl=("$1" --namespace "$namespace" --cache-dir "$PWD/cache-$namespace")
trap 'jobs -p | xargs -r kill' EXIT

k() { "${kubectl[@]}" "$@"; }
# says TEXT COMMAND...: it succeeds, and prints that.
says() {
  local said
  said=$("${@:2}" 2>&1) && [[ $said == *"$1"* ]] && return
  echo "${*:2} was to say '$1': $said" >&2
  return 1
}
soon() {
  local end=$((SECONDS + 90))
  until says "$@" 2>/dev/null || ((SECONDS > end)); do sleep 0.2; done
  says "$@"
}
fails() { ! "$@"; }
# serves TEXT PATH VERB...: the verb opens a port here, at which that path has the text.
serves() {
  : >port
  "${kubectl[@]}" "${@:3}" >port &
  soon 127.0.0.1: cat port
  says "$1" busybox wget -Y off -qO- "http://$(grep -om1 '127.0.0.1:[0-9]*' port)$2"
  kill $!
  wait $! || true
}

says 'v1.36' k version
says 'is running at' k cluster-info
says 'apps/v1' k api-versions
says 'deployments' k api-resources
says 'replicas' k explain deployment.spec
says 'yes' k auth can-i create pods
says 'created' k create namespace "$namespace"
soon 'default' k get serviceaccount default
says 'created' k run web --image="$image" --stdin --overrides='{"spec": {"terminationGracePeriodSeconds": 0}}' --attach=false \
  -- sh -c 'httpd -p 80 -h /etc; echo begun; read -r line; echo "heard $line"'

k create configmap colours --from-literal=sky=blue --dry-run=client -o yaml >colours.yaml
says 'created' k apply -f colours.yaml
says 'blue' k apply view-last-applied configmap/colours
sed -i s/blue/grey/ colours.yaml
says '+  sky: grey' fails k diff -f colours.yaml
says 'serverside-applied' k apply --server-side -f colours.yaml
says 'replaced' k replace -f colours.yaml
KUBE_EDITOR='sed -i s/grey/red/' says 'edited' k edit configmap colours
says 'patched' k patch configmap colours -p '{"data": {"sea": "green"}}'
says 'labeled' k label configmap colours a=1
says 'annotated' k annotate configmap colours b=2
says 'red green 2' k get configmaps -l a=1 -o 'jsonpath={..data.sky} {..data.sea} {..annotations.b}'
k create role reader --verb=get --resource=pods --dry-run=client -o yaml >role.yaml
says 'reconciled' k auth reconcile -f role.yaml

says 'created' k create deployment app --image="$image" --replicas=0
says 'successfully rolled out' k rollout status deployment/app --timeout=60s
says 'env updated' k set env deployment/app A=1
soon 'A:' k rollout history deployment/app --revision=2
says 'rolled back' k rollout undo deployment/app
says 'restarted' k rollout restart deployment/app
says 'paused' k rollout pause deployment/app
says 'resumed' k rollout resume deployment/app
says 'scaled' k scale deployment/app --replicas=1
says 'autoscaled' k autoscale deployment/app --max=2
says 'exposed' k expose deployment/app --port=80
says 'deleted' k delete deployment/app

says 'condition met' k wait --for=condition=Ready pod/web --timeout=90s
soon 'Started' k describe pod web
soon 'begun' k logs web
# kubectl copies by the container's own tar.
k exec web -- busybox --install -s /bin
k cp colours.yaml web:/etc/colours
says 'sky: grey' k exec web -- cat /etc/colours
serves 'sky: grey' /colours port-forward pod/web :80
serves '"red"' "/api/v1/namespaces/$namespace/configmaps/colours" proxy --port=0
soon 'web' k top pod web
k debug web --copy-to=copy --container=web -- echo copied
soon 'copied' k logs copy
if k events --help >/dev/null 2>&1; then says 'Scheduled' k events --for pod/web; fi
says 'heard you' k attach -i web <<<you

request=$(openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout /dev/null -subj /CN=jane 2>/dev/null | base64 -w0)
says 'created' k create -f - <<END
apiVersion: certificates.k8s.io/v1
kind: CertificateSigningRequest
metadata: {name: $namespace}
spec: {request: $request, signerName: kubernetes.io/kube-apiserver-client, usages: [client auth]}
END
says 'approved' k certificate approve "$namespace"

node=$(k get pod web -o 'jsonpath={.spec.nodeName}')
soon "$node" k top node
says 'tainted' k taint node "$node" a=b:NoSchedule
says 'untainted' k taint node "$node" a-
says 'cordoned' k cordon "$node"
says 'pod/web' k drain "$node" --pod-selector=run=web --force --timeout=60s
says 'uncordoned' k uncordon "$node"
says 'deleted' k delete namespace "$namespace" --wait=false
