# The steps of tests/compat/kubernetes/run. Each starts and ends with three healthy replicas, up to `restore`.

steps=(restart scale kubectl_scale volume certificates upgrade rollback read_replicas delete_pods stop recover monitor reinstall restore small)
chart=packaging/helm/d3b
domain=default.svc.cluster.local
release=d3b

step() {
  printf '\n== %s\n' "$1"
  "step_$1"
}

# Commands.

node() { machine node bash -euo pipefail -c "cd /share/client; $*" </dev/null; }

run() { # Prints commands and their output.
  sed '/^ /!s/^/$ /' <<<"$*"
  node "$*" 2>&1 | sed '/^NAME: /,/data.password/d; /^Backups are disabled/d; /^Waiting for/d; /^$/d; s/^/    /'
}

follow() { next_block '' && run "$block"; }

upgrade() { run "helm upgrade $release $chart --reuse-values $*"; }

load() { node "/source/tests/compat/kubernetes/load.py $*"; }

start_load() {
  node "systemd-run --quiet --same-dir --unit load /source/tests/compat/kubernetes/load.py write $release.$domain"
  wait_for more_writes "$(requests)" 20
}

diagnose() {
  echo "FAILED: $1"
  node 'kubectl get pods,pvc -o wide; kubectl get events --field-selector type=Warning | tail -n 20
    kubectl logs --selector app.kubernetes.io/name=d3b --prefix --tail 25 --ignore-errors' || true
}

# Conditions.

wait_for() {
  local deadline=$((SECONDS + 300))
  until "$@" &>"$MACHINE_DIR/output"; do
    [ "$SECONDS" -lt "$deadline" ] || { cat "$MACHINE_DIR/output" && echo "timed out: $*" && return 1; }
    sleep 1
  done
}

requests() { wc -l <"$MACHINE_DIR/share/client/load.log"; }

more_writes() { [ "$(tail -n "+$(($1 + 1))" "$MACHINE_DIR/share/client/load.log" | grep -c ' ok$')" -ge "$2" ]; } # SINCE COUNT

pods() { node "kubectl get pods --selector d3b/member,app.kubernetes.io/instance=$release -o json | jq -r '.items | $1'"; }

pod_ids() { pods '.[] | .metadata.uid + " " + (.status.containerStatuses[0].restartCount | tostring)'; }

has_pods() { [ "$(pods length)" = "$1" ]; }

cluster() { node "kubectl exec $release-0 -- d3bctl cluster status -o json | jq -r '$1'"; }

is_healthy() { # is_healthy VOTERS READERS: exactly these pods exist, are ready and up to date, and are the members
  local total=$(($1 + $2))
  node "kubectl get statefulset $release -o json | jq -e '.status.observedGeneration == .metadata.generation and
    .status.updatedReplicas == $1'" &&
    [ "$(pods 'map(.metadata.deletionTimestamp == null and .status.containerStatuses[0].ready) | all and length == '$total)" = true ] &&
    [ "$(cluster '.replicas | all(.reachable) and length == '$total' and (map(select(.role == "voter")) | length) == '"$1")" = true ]
}

logged() { node "kubectl logs $1 | grep '$2'"; }

# Measurements.

begin() {
  first_request=$(requests)
  begun=$SECONDS
}

healed() { # healed VOTERS [READERS]: waits for a healthy cluster, reports on the time since `begin`, and checks the data
  wait_for is_healthy "$1" "${2:-0}"
  echo "-> healthy with $1 voters and ${2:-0} read replicas after $((SECONDS - begun)) s"
  wait_for more_writes "$(requests)" 50
  report=$(load report "$first_request")
  echo "-> $report"
  verify
}

verify() {
  wait_for load verify "$(pods '.[].metadata.name' | sed "s/\$/.$release-peers.$domain/" | xargs)"
  echo "-> $(<"$MACHINE_DIR/output")"
}

no_request_failed() { [[ $report = '0 of '* ]]; }

# Steps.

prepare_node() {
  mkdir -p "$MACHINE_DIR/share/client"
  touch "$MACHINE_DIR/share/client/load.log"
  node 'ln -sfn /source/packaging packaging; kubectl label namespace default pod-security.kubernetes.io/enforce=restricted' >/dev/null
}

step_install() {
  begin
  section kubernetes Install
  follow
  is_healthy 3 0 >/dev/null
  echo "-> installed in $((SECONDS - begun)) s"
  section kubernetes Connect
  follow
  follow
  start_load
  # A pod can read its StatefulSets and nothing else.
  [ "$(node 'kubectl auth can-i get secrets --as system:serviceaccount:default:d3b' || true)" = no ]
  node 'kubectl exec d3b-0 -- ls /etc/d3b/tls' | xargs | grep -qx 'ca.crt tls.crt tls.key'
}

step_restart() {
  begin
  section kubernetes 'Restart and upgrade'
  follow
  healed 3
  no_request_failed
  echo "-> seconds from container start to ready, with a new address: $(pods 'map(.status |
    (.conditions[] | select(.type == "Ready").lastTransitionTime | fromdate) -
    (.containerStatuses[0].state.running.startedAt | fromdate)) | join(", ")')"
}

step_scale() {
  local before secrets
  before=$(pod_ids)
  secrets=$(node 'kubectl get secrets d3b-{ca,tls,admin} -o jsonpath={..data}')
  section kubernetes Scale
  begin
  follow
  healed 5
  no_request_failed
  begin
  follow
  healed 3
  no_request_failed
  [ "$(pod_ids)" = "$before" ]
  [ "$(node 'kubectl get secrets d3b-{ca,tls,admin} -o jsonpath={..data}')" = "$secrets" ]
}

# After `scale`, the new pods start on the volumes of removed members.
step_kubectl_scale() {
  section kubernetes Scale
  next_block '' && next_block ''
  begin
  follow
  healed 5
  no_request_failed
  echo "-> $(node 'kubectl exec d3b-4 -- ls /var/lib/d3b/data' | grep removed- || echo 'no old data') on d3b-4"

  # d3b-4 is down, so d3b-3 must remove it.
  run 'kubectl cordon node; kubectl delete pod d3b-4'
  begin
  run 'kubectl scale statefulset d3b --replicas 3'
  healed 3
  no_request_failed
  next_block ''
  follow
  run 'kubectl uncordon node'
}

step_volume() {
  local before
  before=$(cluster '[.replicas[].id] | max')
  section kubernetes 'Replace a volume'
  begin
  follow
  healed 3
  no_request_failed
  [ "$(cluster '.replicas[] | select(.peer | startswith("d3b-1.")).id')" -gt "$before" ]
}

serves() { # serves SERIAL: every pod presents this certificate on both ports
  local address
  for address in $(pods '.[].status.podIP | . + ":8055", . + ":8124"'); do
    [ "$(node "{ openssl s_client -connect $address 2>/dev/null || true; } | openssl x509 -noout -serial")" = "$1" ] || return
  done
}

secret_serial() { node "kubectl get secret d3b-tls -o jsonpath='{.data.tls\.crt}' | base64 -d | openssl x509 -noout -serial"; }

step_certificates() {
  local before old
  before=$(pod_ids)
  old=$(secret_serial)
  section kubernetes 'Renew certificates'
  begin
  follow
  [ "$(secret_serial)" != "$old" ]
  wait_for serves "$(secret_serial)"
  healed 3
  no_request_failed
  [ "$(pod_ids)" = "$before" ]
}

step_upgrade() {
  node 'ctr --namespace k8s.io images tag --force docker.io/library/d3b:0.1.{0,1}' >/dev/null
  begin
  run 'kubectl cordon node; kubectl delete pod d3b-0'
  section kubernetes 'Restart and upgrade'
  next_block ''
  follow
  wait_for logged d3b-2 'delaying termination'
  # Longer than a shutdown takes.
  wait_for more_writes "$(requests)" 1000
  run "kubectl get pods --selector d3b/member; kubectl logs d3b-2 | grep 'delaying termination'"
  run 'kubectl uncordon node'
  healed 3
  no_request_failed
  [ "$(pods 'map(.spec.containers[0].image) | unique[]')" = d3b:0.1.1 ]
}

has_crashed() { [ "$(pods 'any(.status.containerStatuses[0].restartCount >= 2)')" = true ]; }

step_rollback() {
  local before
  before=$(pod_ids | head -n 2)
  node "mkdir -p empty; printf 'FROM d3b\nENTRYPOINT [\"false\"]' | podman build --quiet --tag docker.io/library/d3b:broken --file - empty
    podman save --quiet docker.io/library/d3b:broken | ctr --namespace k8s.io images import -" &>/dev/null
  begin
  upgrade --set image.tag=broken
  wait_for has_crashed
  run 'kubectl get pods --selector d3b/member'
  section kubernetes 'Restart and upgrade'
  next_block '' && next_block ''
  follow
  healed 3
  no_request_failed
  [ "$(pod_ids | head -n 2)" = "$before" ]
}

step_read_replicas() {
  section kubernetes 'Add read replicas'
  begin
  follow
  healed 3 2
  no_request_failed
  load verify "d3b-read.$domain" >/dev/null
  begin
  upgrade --set readReplicas=0
  healed 3
  no_request_failed
}

step_delete_pods() {
  begin
  run 'kubectl delete pods --selector d3b/member --timeout 2m'
  healed 3
}

step_stop() {
  local before
  before=$(cluster '.epoch')
  begin
  run 'kubectl scale statefulset d3b --replicas 0'
  wait_for has_pods 0
  section kubernetes Scale
  next_block '' && next_block '' && next_block ''
  follow
  healed 3
  [ "$(cluster '.epoch')" = "$before" ]
}

step_recover() {
  # Only writes that have reached the survivor can be recovered.
  node 'systemctl stop load'
  verify >/dev/null
  run 'kubectl delete pvc data-d3b-1 data-d3b-2 --wait=false; kubectl delete pods d3b-1 d3b-2 --now'
  section kubernetes 'Recover from the loss of two volumes'
  begin
  follow
  start_load
  healed 3
}

install_crds() { # install_crds GO_MODULE FILE...
  local directory
  directory=$(go -C "$MACHINE_DIR" mod download -json "$1" | sed -n 's/.*"Dir": "\(.*\)",/\1/p')
  (cd "$directory" && sed -s '1i ---' "${@:2}") | machine node kubectl create --filename - >/dev/null
  node 'kubectl wait --for condition=Established crd --all' >/dev/null
}

# The API server validates the optional objects. Prometheus, cert-manager and an ingress controller do not run.
step_monitor() {
  local curl
  install_crds github.com/prometheus-operator/prometheus-operator@v0.85.0 \
    example/prometheus-operator-crd/monitoring.coreos.com_servicemonitors.yaml
  install_crds github.com/cert-manager/cert-manager@v1.19.1 deploy/crds/cert-manager.io_{certificates,issuers}.yaml
  section kubernetes Monitor
  follow
  curl="curl --silent --cacert ca.crt --oauth2-bearer \$(kubectl get secret d3b-metrics -o jsonpath={.data.token} | base64 -d)"
  node "$curl --fail https://d3b.$domain:8055/metrics | grep ^d3b_" >/dev/null
  [ "$(node "$curl -o /dev/null -w %{http_code} https://d3b.$domain:8055/v1/db/shop/schema")" = 403 ]
  run "helm template other $chart --values /source/tests/compat/kubernetes/everything.yaml |
    kubectl create --dry-run=server --validate=strict --filename -"
}

# The load generator keeps its token and CA certificate.
step_reinstall() {
  local before
  before=$(cluster '.cluster, .epoch')
  section kubernetes Uninstall
  begin
  follow
  wait_for has_pods 0
  run "helm install d3b $chart"
  healed 3
  [ "$(cluster '.cluster, .epoch')" = "$before" ]
}

is_backed_up() { [ "$(cluster ".backup.slot >= $1")" = true ]; }

step_restore() {
  local keys='KEY_ID=d3b-test SECRET_KEY=d3b-test-secret'
  node "$keys; systemd-run --quiet --setenv MINIO_ROOT_USER=\$KEY_ID --setenv MINIO_ROOT_PASSWORD=\$SECRET_KEY \
    --setenv MINIO_BROWSER=off --setenv MINIO_UPDATE=off --setenv HOME minio server --address 10.0.0.1:9000 /var/lib/disk/s3"
  wait_for node "$keys; curl --fail --aws-sigv4 aws:amz:us-east-1:s3 --user \$KEY_ID:\$SECRET_KEY -X PUT http://10.0.0.1:9000/backups"
  section kubernetes 'Back up'
  edit="1i $keys" follow
  edit='s|https://s3.example|http://10.0.0.1:9000|' next_block yaml
  echo "$block" >"$MACHINE_DIR/share/client/backup.yaml"
  begin
  follow
  healed 3
  no_request_failed

  # Backups are asynchronous, so only writes that have been uploaded can survive the loss of all volumes.
  node 'systemctl stop load'
  wait_for is_backed_up "$(cluster .commit)"
  run 'kubectl delete pvc --selector app.kubernetes.io/instance=d3b --wait=false; kubectl delete pods --selector d3b/member'
  # Even when the empty pods can reach each other, they form no cluster.
  wait_for node "for pod in d3b-{0..2}; do kubectl exec d3b-0 -- curl --fail --cacert /etc/d3b/tls/ca.crt https://\$pod.d3b-peers.$domain:8055/livez; done"
  [ "$(node 'kubectl wait --for condition=Ready pod/d3b-0 --timeout 15s 2>&1' | grep -c 'timed out' || true)" = 1 ]
  run 'kubectl get pods --selector d3b/member; kubectl logs d3b-0 --tail 1'
  section kubernetes Uninstall
  follow
  follow

  section kubernetes Restore
  begin
  follow
  echo "-> installed and restored in $((SECONDS - begun)) s"
  release=d3b-new
  node "kubectl get secret d3b-new-tls -o jsonpath='{.data.ca\.crt}' | base64 -d >ca.crt"
  verify
  run 'helm uninstall d3b-new'
}

# Uses existing Secrets. An upgrade repairs a wrong image name. With one replica, a restart does not wait.
step_small() {
  release=d3b-small
  node "/share/binaries/d3bd cert ca --dir own
    /share/binaries/d3bd cert node --dir own --name 'tls,*.$release-peers.$domain,$release-join.$domain'
    kubectl create secret generic own-tls --from-file own/tls.crt --from-file own/tls.key --from-file own/ca.crt
    kubectl create secret generic own-admin --from-literal password=own-password" >/dev/null
  run "helm install $release $chart --set replicas=1,image.tag=missing \\
  --set tls.source=secret,tls.existingSecret=own-tls,admin.existingSecret=own-admin"
  upgrade --set image.tag= --wait
  wait_for is_healthy 1 0
  run "kubectl delete pod $release-0 --timeout 2m"
  wait_for is_healthy 1 0
  upgrade --set replicas=3 --wait
  wait_for is_healthy 3 0
  [ "$(node "kubectl get jobs --selector app.kubernetes.io/instance=$release -o name")" = '' ]
  upgrade --set replicas=1
  wait_for is_healthy 1 0
  echo '-> scaled from 1 to 3 and back'
}
