#!/bin/sh
# Restarts the pods of a StatefulSet one by one, each only when the cluster can do without it.
set -eu

usage() {
  cat >&2 <<END
usage: restart.sh [--ready-only] NAMESPACE STATEFULSET [SECONDS] [-- FLAG...]
  SECONDS       how long to wait at each step; 600 by default
  FLAG          for 'synod status' in the pod, such as the --tls-certificate and --tls-key of your own CA
  --ready-only  skip 'synod status --wait', which fails while a WAL is full; all other pods must still be ready
END
  exit 2
}

ready_only=false
if [ "${1-}" = --ready-only ]; then ready_only=true; shift; fi
[ $# -ge 2 ] || usage
namespace=$1 set=$2 seconds=600
shift 2
if [ "${1---}" != -- ]; then seconds=$1; shift; fi
if [ $# -gt 0 ]; then [ "$1" = -- ] || usage; shift; fi
case $seconds in '' | 0* | *[!0-9]*) usage ;; esac

kube() { kubectl --namespace "$namespace" "$@"; }

retry() {
  deadline=$(($(date +%s) + seconds))
  until "$@"; do
    if [ "$(date +%s)" -ge "$deadline" ]; then
      echo "restart.sh: timed out at $pod; no further pod is stopped" >&2
      exit 1
    fi
    sleep 1
  done
}

is_healthy() { $ready_only || kube exec "$pod" -- synod status --wait "$seconds" "$@" >/dev/null; }

# Unlike a deletion, an eviction respects the disruption budget, which also covers a concurrent drain.
evict() {
  is_healthy "$@" && before=$(state) &&
    printf '{"apiVersion":"policy/v1","kind":"Eviction","metadata":{"name":"%s"}}' "$pod" |
    kube create --raw "/api/v1/namespaces/$namespace/pods/$pod/eviction" -f - >/dev/null
}

state() { kube get pod "$pod" --ignore-not-found -o 'jsonpath={.metadata.uid} {.status.conditions[?(@.type=="Ready")].status}'; }

# The old pod may still look ready while it terminates.
is_replaced() { now=$(state) && [ "${now% *}" != "${before% *}" ] && [ "${now#* }" = True ]; }

ordinal=$(kube get statefulset "$set" -o 'jsonpath={.spec.replicas}')
[ "$ordinal" -gt 0 ] || exit 0
while [ "$ordinal" -gt 0 ]; do
  ordinal=$((ordinal - 1))
  pod=$set-$ordinal
  retry evict "$@"
  retry is_replaced
  echo "$pod has restarted"
done
retry is_healthy "$@"
