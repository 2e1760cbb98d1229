# Stands in for the `docker` commands of tools/deploy/README.md. Service synod-N runs in the network namespace $NAMESPACES-(N+1).
# $STATE has the volumes, and each container's variables, log and process id.

project() { sed -n 's/^name: //p' "$COMPOSE_FILE"; }
variables() { sed -n 's/^    \(SYNOD_[A-Z_]*\): "\{0,1\}\([^"]*\)"\{0,1\}$/\1=\2/p' "$COMPOSE_FILE"; }

SECRETS=/var/lib/synod-secrets

create_secrets() (
  mounts=$(for part in ca nodes client; do echo "$(project)_$part:$SECRETS/$part"; done)
  unshare --net --mount --uts sh -ec "$ENTER" enter "$STATE" secrets "$mounts" 10001 "$PROGRAM" $(variables) \
    synod certs deploy --dir $SECRETS
)

# Arguments: the service, a further mount or "", then the variables and the command.
enter() {
  service=$1 mounts="$(project)_data-${1#*-}:/var/lib/synod $(project)_nodes:$SECRETS/nodes:ro $2"
  shift 2
  exec ip netns exec "$NAMESPACES-$((${service#*-} + 1))" unshare --mount --uts sh -ec "$ENTER" enter \
    "$STATE" "$service" "$mounts" 10001 "$PROGRAM" "$@"
}

remove() {
  [ -e "$STATE/$1.pid" ] || return 0
  pid=$(cat "$STATE/$1.pid") && rm "$STATE/$1.pid" && kill "$pid"
  while grep -qs '^State:.[^Z]' "/proc/$pid/status"; do sleep 0.05; done
}

up() {
  services= waits=false dependency=create_secrets
  for word; do
    case $word in --wait) waits=true ;; --no-deps) dependency=true ;; --*) ;; *) services="$services $word" ;; esac
  done
  $dependency
  for service in ${services:=synod-0 synod-1 synod-2}; do
    remove "$service"
    variables >"$STATE/$service.env"
    enter "$service" "" $(variables) synod start >>"$STATE/$service.log" 2>&1 &
    echo $! >"$STATE/$service.pid"
  done
  $waits || return 0
  for service in $services; do
    until curl --fail --silent --noproxy '*' "http://10.231.77.$((${service#*-} + 1)):9417/readyz" >/dev/null; do sleep 0.1; done
  done
}

run_once() {
  old= more=
  while case $1 in --volume) old=$2 && shift ;; --env) more=$2 && shift ;; -*) ;; *) false ;; esac; do shift; done
  service=$1
  shift
  create_secrets
  enter "$service" "$old" $(variables) $more synod "$@"
}

docker() (
  command="$1 $2"
  shift 2
  case $command in
    "compose build") ;;
    "compose up") up "$@" ;;
    "compose down") for service in synod-0 synod-1 synod-2; do remove $service; done ;;
    "compose cp") cp -r "$STATE/$(project)_${1#secrets:$SECRETS/}" "$2" ;;
    "compose rm") remove "$3" ;;
    "compose exec") service=$2 && shift 2 && enter "$service" "" $(cat "$STATE/$service.env") "$@" ;;
    "compose run") run_once "$@" ;;
    "volume rm") cd "$STATE" && rm -r "$@" ;;
    *) echo "no stand-in for docker $command" && false ;;
  esac
)
