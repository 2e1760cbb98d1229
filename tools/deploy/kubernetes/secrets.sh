#!/bin/sh
# Creates or completes the Secrets of a StatefulSet: NAME-nodes for its pods, NAME-client for applications, and NAME-ca,
# which no pod mounts.
set -eu

if [ $# -lt 2 ]; then
  cat >&2 <<END
usage: secrets.sh NAMESPACE STATEFULSET [FLAG...]
  FLAG  for 'synod certs deploy', such as --renew
Runs the 'synod' in PATH, or else the StatefulSet's image with docker.
END
  exit 2
fi
namespace=$1 set=$2
shift 2

kube() { kubectl --namespace "$namespace" "$@"; }
field() { kube get statefulset "$set" -o "jsonpath={.spec.template.spec.containers[0].$1}"; }

SYNOD_CLUSTER=$(field 'env[?(@.name=="SYNOD_CLUSTER")].value')
SYNOD_MEMBERS=$(field 'env[?(@.name=="SYNOD_MEMBERS")].value')
export SYNOD_CLUSTER SYNOD_MEMBERS
command=$(field 'args[0]')
if [ "$command" = kv ]; then
  set -- "$@" --store
  for domain in "" ".$namespace" ".$namespace.svc" ".$namespace.svc.cluster.local"; do
    set -- "$@" --host "$set-clients$domain"
  done
fi

umask 077
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
trap 'exit 1' HUP INT TERM

for part in ca client nodes; do
  mkdir "$dir/$part"
  # Not in a pipe: a failed request must not look like a missing Secret.
  kube get secret "$set-$part" --ignore-not-found \
    -o 'go-template={{range $name, $data := .data}}{{$name}} {{$data}}{{"\n"}}{{end}}' >"$dir/files"
  while read -r name data; do printf %s "$data" | base64 -d >"$dir/$part/$name"; done <"$dir/files"
done

if command -v synod >/dev/null; then
  synod certs deploy --dir "$dir" "$@" >/dev/null
else
  docker run --rm --network none --user "$(id -u):$(id -g)" --volume "$dir:/secrets:z" \
    --env SYNOD_CLUSTER --env SYNOD_MEMBERS "$(field image)" certs deploy --dir /secrets "$@" >/dev/null
fi

# The nodes' Secret comes last, so that they never use a CA or a password that was not stored.
for part in ca client nodes; do
  kube create secret generic "$set-$part" --from-file "$dir/$part" --dry-run=client -o json >"$dir/secret"
  # A client-side apply would copy the keys into an annotation.
  kube apply --server-side --force-conflicts -f "$dir/secret"
done
