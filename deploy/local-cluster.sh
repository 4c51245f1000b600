#!/usr/bin/env bash
# Runs a cluster of agents on this machine, for development and tests. Each command can be repeated.
. "$(dirname "$0")/lib.sh"

usage() {
    cat <<'USAGE'
usage: deploy/local-cluster.sh up|down|status|env [--dir DIR] [--nodes N] [--base-port PORT] [--http | --tls]
                               [--shared-volumes] [--vms]

Runs a cluster of agents on this machine, for development and tests.

Commands:
  up       create the cluster if it does not exist, start all agents that do not run, and wait until all
           nodes are online. After sudo, gives the calling user the sockets and the administrator's certificate
  down     stop the agents. Their VMs keep running, and the agents find them again after the next `up`
  status   list the agents and the cluster's nodes. Exits with status 1 unless all agents run
  env      print the environment variables that a client needs, for
           `eval "$(deploy/local-cluster.sh env)"`

Options:
  --dir DIR          directory of the cluster (default: .local/cluster in the repository). Its directories
                     node1, node2, … contain each node's data, agent.sock, agent.pid and agent.log
  --nodes N          number of agents (default: 3, or as many as the cluster has). A larger number adds
                     nodes to an existing cluster; a smaller one has no effect
  --base-port PORT   node1 listens on 127.0.0.1:PORT, node2 on PORT + 1, and so on (default: 7841). Cannot
                     be changed for an existing cluster
  --http             with `up`: agents that start from now on run HTTP gateways, 100 ports above their
                     own: node1 at http://127.0.0.1:7941
  --tls              with `up`: like --http, but with TLS and web addresses below vms.localhost. Creates a
                     certificate in DIR/tls; `env` makes clients trust it. Needs openssl. To switch between
                     --http and --tls, run `down` first
  --shared-volumes   with `up`: agents that start from now on keep new volumes in DIR/volumes, as hosts do
                     with a shared file system
  --vms              with `down`: first delete all VMs, and leave no process behind

Environment:
  FPAGENT   the agent's program. By default, `up` brings the development build up to date and uses it. After
            `deploy/quickstart.sh --release`, it uses that release
USAGE
}

wrong() { printf 'local-cluster.sh: %s\n' "$*" >&2; usage >&2; exit 2; }

number() { # OPTION VALUE
    [[ "${2:-}" =~ ^[1-9][0-9]{0,4}$ ]] || wrong "$1 needs a number"
    printf '%s\n' "$2"
}

typed=("$@") command=${1:-}
case "$command" in
    -h | --help) usage; exit 0 ;;
    up | down | status | env) shift ;;
    "") wrong "a command is missing" ;;
    *) wrong "unknown command: $command" ;;
esac

dir=$repo/.local/cluster nodes="" base_port="" with_vms=0 http="" tls="" shared=""
while [ $# -gt 0 ]; do
    case "$1" in
        -h | --help) usage; exit 0 ;;
        --dir) [ -n "${2:-}" ] || wrong "--dir needs a directory"; dir=$2; shift 2 ;;
        --nodes) nodes=$(number "$1" "${2:-}"); shift 2 ;;
        --base-port) base_port=$(number "$1" "${2:-}"); shift 2 ;;
        --http) [ "$command" = up ] || wrong "--http can only be used with up"; http=1; shift ;;
        --tls) [ "$command" = up ] || wrong "--tls can only be used with up"; http=1 tls=1; shift ;;
        --shared-volumes) [ "$command" = up ] || wrong "--shared-volumes can only be used with up"; shared=1; shift ;;
        --vms) [ "$command" = down ] || wrong "--vms can only be used with down"; with_vms=1; shift ;;
        *) wrong "unknown option: $1" ;;
    esac
done

if [ "$command" = up ] || [ "$command" = down ]; then require_agent_host "${typed[@]}"; fi
if [ "$command" = up ]; then
    mkdir -p "$dir"
    chmod 711 "$dir" # each guest runs as its own user and must reach its files
    [ -z "$shared" ] || mkdir -p "$dir/volumes"
fi
[ -d "$dir" ] || die "there is no cluster in $dir; \`up\` creates one"
dir=$(cd "$dir" && pwd)
settings=$dir/cluster.env
[ ! -d "$dir/volumes" ] || shared=1

# Prints a setting that `up` has stored, so that later commands do not need the options again.
known() { sed -n "s/^$1=\([0-9]*\)$/\1/p" "$settings" 2>/dev/null || true; }
known_port=$(known BASE_PORT) known_nodes=$(known NODES)
[ -n "$http" ] || http=$(known HTTP) tls=$(known TLS)
base_port=${base_port:-${known_port:-7841}}
[ "$base_port" = "${known_port:-$base_port}" ] || die "the cluster in $dir has base port $known_port, not $base_port"
nodes=${nodes:-${known_nodes:-3}}
[ "$nodes" -ge "${known_nodes:-1}" ] || nodes=$known_nodes

node() { printf '%s/node%s\n' "$dir" "$1"; }
listen() { printf '127.0.0.1:%s\n' $((base_port + $1 - 1)); }
gateway() { printf '127.0.0.1:%s\n' $((base_port + $1 + 99)); }
address() { printf 'unix://%s/agent.sock\n' "$(node "$1")"; }
client() { local n=$1; shift; FPAGENT_ADDR=$(address "$n") "$fpagent" "$@"; }

# Prints the pid of node $1's agent. Fails if the agent does not run. Checks the command line of the process, because
# another process may have got the pid since.
agent_pid() {
    local pid
    pid=$(cat "$(node "$1")/agent.pid" 2>/dev/null) || return 1
    [ -n "$pid" ] && [ -r "/proc/$pid/cmdline" ] || return 1
    tr '\0' '\n' <"/proc/$pid/cmdline" 2>/dev/null | grep -Fx -- "$(node "$1")" >/dev/null || return 1
    tr '\0' '\n' <"/proc/$pid/cmdline" 2>/dev/null | grep -Fx run >/dev/null || return 1
    printf '%s\n' "$pid"
}
gone() { ! agent_pid "$1" >/dev/null; }

# Prints the pids of this cluster's QEMU processes. Their working directory is in a node's data directory. Without
# CAP_SYS_PTRACE it cannot be read, and their last argument names it.
guests() {
    local process
    for process in /proc/[0-9]*; do
        case "$(readlink "$process/cwd" 2>/dev/null)" in
            "$dir"/node*) ;;
            "") grep -qsF -- "--needs-forkypig-library=$dir/node" "$process/cmdline" || continue ;;
            *) continue ;;
        esac
        if tr '\0' '\n' <"$process/cmdline" 2>/dev/null | grep '^fp-' >/dev/null; then
            printf '%s\n' "${process#/proc/}"
        fi
    done
}
no_guests() { [ -z "$(guests)" ]; }

failed() { # NODE MESSAGE
    printf '%s\n' "--- last lines of $(node "$1")/agent.log" >&2
    tail -n 20 "$(node "$1")/agent.log" >&2 2>/dev/null || true
    die "$2"
}

# The files for guests. Building a guest image also builds fpguest.
tiny=$repo/.local/image/tiny guest_program=$(target_dir)/x86_64-unknown-linux-gnu/guest/fpguest
if [ -d "$unpacked_release" ]; then
    FPAGENT=${FPAGENT:-$unpacked_release/usr/bin/fpagent}
    tiny=$unpacked_release/usr/share/fpagent/tiny guest_program=$unpacked_release/usr/share/fpagent/fpguest
fi
[ ! -x "$guest_program" ] || export FPAGENT_GUEST_PROGRAM=${FPAGENT_GUEST_PROGRAM:-$guest_program}
[ ! -d "$tiny" ] || export FPAGENT_GUEST=${FPAGENT_GUEST:-$tiny}

# Clients refuse a certificate for *.localhost, because a wildcard needs two labels after it.
tls_domain=vms.localhost

# Creates the gateways' certificate, unless it is valid for 30 more days. The authority's key is deleted at once, so
# that clients which trust the authority accept no other certificate from it.
create_certificate() {
    local output request=(openssl req -x509 -config /dev/null -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -days 825)
    command -v openssl >/dev/null || die "--tls needs the package openssl"
    if ! openssl x509 -in "$dir/tls/cert.pem" -checkend $((30 * 86400)) >/dev/null 2>&1; then
        say "creating a certificate for *.$tls_domain"
        mkdir -p "$dir/tls"
        output=$(
            exec 2>&1
            cd "$dir/tls" || exit
            trap 'rm -f ca-key.pem' EXIT
            "${request[@]}" -keyout ca-key.pem -out ca.pem -subj "/CN=Forky Pig local cluster" \
                -addext basicConstraints=critical,CA:TRUE -addext keyUsage=critical,keyCertSign \
                -addext subjectKeyIdentifier=hash &&
                "${request[@]}" -keyout key.pem -out cert.pem -subj "/CN=$tls_domain" -CA ca.pem -CAkey ca-key.pem \
                    -addext extendedKeyUsage=serverAuth -addext authorityKeyIdentifier=keyid \
                    -addext "subjectAltName=DNS:*.$tls_domain,DNS:localhost,IP:127.0.0.1"
        ) || die "cannot create a certificate: $output"
    fi
    # SSL_CERT_FILE replaces the system's authorities, so the bundle includes them.
    cat /etc/ssl/certs/ca-certificates.crt /etc/pki/tls/certs/ca-bundle.crt >"$dir/tls/bundle.pem" 2>/dev/null || true
    cat "$dir/tls/ca.pem" >>"$dir/tls/bundle.pem"
}

start() { # NODE
    agent_pid "$1" >/dev/null && return
    local home
    home=$(node "$1")
    say "starting node$1 on $(listen "$1")"
    # With setsid, the agent keeps running when the terminal is closed. `9>&-` keeps the agent from holding the lock.
    setsid "$fpagent" run --data-dir "$home" --socket "$home/agent.sock" ${http:+--http "$(gateway "$1")"} \
        ${tls:+--http-domain "$tls_domain" --http-cert "$dir/tls/cert.pem" --http-key "$dir/tls/key.pem"} \
        ${shared:+--volumes "$dir/volumes"} </dev/null >>"$home/agent.log" 2>&1 9>&- &
    printf '%s\n' $! >"$home/agent.pid"
}

answers() { client "$1" status -o json >/dev/null 2>&1; }
answers_or_ended() { gone "$1" || answers "$1"; }

wait_for() { # NODE
    wait_until 30 answers_or_ended "$1" || failed "$1" "node$1 has not answered within 30 s"
    answers "$1" || failed "$1" "the agent of node$1 has exited"
}

prepare() { # NODE: creates the cluster with node 1, and joins other nodes to it
    local home token said
    home=$(node "$1")
    [ ! -e "$home/identity.json" ] || return 0
    # `fpagent init` and `fpagent join` refuse a data directory that is not empty, so do not create files there earlier.
    if [ "$1" = 1 ]; then
        say "creating a cluster with node1"
        said=$("$fpagent" init --data-dir "$home" --name node1 --listen "$(listen 1)" 2>&1) ||
            die "cannot create node1: $said"
    else
        say "joining node$1 to the cluster"
        token=$(client 1 token create --ttl 5m -o json | json_strings token)
        [ -n "$token" ] || die "node1 did not create a join token"
        said=$("$fpagent" join --data-dir "$home" --name "node$1" --listen "$(listen "$1")" --token "$token" 2>&1) ||
            die "cannot join node$1 to the cluster: $said"
    fi
}

all_online() {
    [ "$(client 1 node ls -o json 2>/dev/null | json_strings state | grep -cxE 'online|draining|drained')" -ge "$nodes" ]
}

# Lets the user who has called sudo administer the cluster.
admit_caller() {
    local n
    [ "${SUDO_UID:-0}" != 0 ] || return 0
    for n in $(seq "$nodes"); do chown "$SUDO_UID" "$(node "$n")/agent.sock"; done
    install -D -o "$SUDO_UID" -m 600 -t "$dir/certs" "$(node 1)"/certs/admin/*
}

up() {
    local n longest
    longest=$(node "$nodes")/agent.sock
    [ ${#longest} -lt 108 ] || die "the path $longest is too long for a socket; choose a shorter --dir"
    if [ "$tls" != "$(known TLS)" ]; then
        for n in $(seq "$nodes"); do
            gone "$n" || die "cannot turn TLS on or off while agents run; run \`down\` first, which keeps the VMs"
        done
    fi
    [ -z "$tls" ] || create_certificate
    printf 'BASE_PORT=%s\nNODES=%s\nHTTP=%s\nTLS=%s\n' "$base_port" "$nodes" "$http" "$tls" >"$settings"
    # Start all existing members before waiting for any of them: a node may answer only once a majority runs.
    for n in $(seq "$nodes"); do
        [ ! -e "$(node "$n")/identity.json" ] || start "$n"
    done
    for n in $(seq "$nodes"); do
        prepare "$n"
        start "$n"
        wait_for "$n"
    done
    if ! wait_until 30 all_online; then
        client 1 node ls >&2 || true
        failed 1 "not all $nodes nodes came online within 30 s"
    fi
    admit_caller
    say "$nodes nodes are online; \`eval \"\$(deploy/local-cluster.sh env)\"\` sets up a client"
}

remove_vms() {
    local n ids
    for n in $(seq "$nodes"); do
        answers "$n" && break
        [ "$n" != "$nodes" ] || die "cannot delete VMs because no agent answers; run \`up\` first"
    done
    ids=$(client "$n" vm ls -o json | json_strings id)
    if [ -n "$ids" ]; then
        say "deleting $(wc -l <<<"$ids") VMs"
        # shellcheck disable=SC2086 # ids contain no spaces
        client "$n" vm rm --force $ids >&2
    fi
}

# A volume's server outlives its agent, for the guests. It can be killed at any time.
end_volume_servers() {
    local file pid
    for file in "$dir"/node*/run/volume-server-*.pid; do
        # The record is the target of a link. Agents up to 0.5.0 wrote a file.
        pid=$({ readlink "$file" || cat "$file"; } 2>/dev/null | sed -n 's/.*"pid":\([0-9]*\).*/\1/p') || continue
        serves_volume "$pid" || continue
        kill -KILL "$pid"
        wait_until 30 has_ended_serving "$pid" || die "the server of a volume (pid $pid) did not exit within 30 s"
    done
}
serves_volume() { tr '\0' ' ' 2>/dev/null <"/proc/$1/cmdline" | grep -F " volume-server " | grep -F "$dir/" >/dev/null; }
has_ended_serving() { ! serves_volume "$1"; }

down() {
    local n pid left
    [ "$with_vms" = 0 ] || remove_vms
    for n in $(seq "$nodes"); do
        if pid=$(agent_pid "$n"); then
            say "stopping node$n"
            kill -TERM "$pid"
        fi
    done
    for n in $(seq "$nodes"); do
        wait_until 30 gone "$n" || failed "$n" "the agent of node$n (pid $(agent_pid "$n")) did not exit within 30 s"
        rm -f "$(node "$n")/agent.pid"
    done
    # Wait for QEMU only after the agents have exited: the processes of ready forks end with their agent.
    if [ "$with_vms" = 1 ]; then
        wait_until 60 no_guests || die "QEMU processes still run after 60 s: $(guests | tr '\n' ' ')"
        end_volume_servers
    fi
    left=$(guests)
    if [ -n "$left" ]; then
        say "$(wc -l <<<"$left") VMs keep running (pids $(tr '\n' ' ' <<<"$left")); \`up\`, then \`down --vms\` deletes them"
    fi
}

status() {
    local n pid running=0
    for n in $(seq "$nodes"); do
        if pid=$(agent_pid "$n"); then
            printf 'node%s  %s  pid %s\n' "$n" "$(listen "$n")" "$pid"
            running=$((running + 1))
        else
            printf 'node%s  %s  not running\n' "$n" "$(listen "$n")"
        fi
    done
    [ "$running" -gt 0 ] || return 1
    for n in $(seq "$nodes"); do
        if agent_pid "$n" >/dev/null; then
            client "$n" node ls -o table
            break
        fi
    done
    [ "$running" = "$nodes" ]
}

env_lines() {
    local n variable certs addresses=""
    certs=$(node 1)/certs/admin
    [ "$EUID" = 0 ] || certs=$dir/certs
    for n in $(seq "$nodes"); do addresses+="https://$(listen "$n") "; done
    printf 'export FPAGENT_ADDR=%q\n' "$(address 1)"
    printf 'export FPAGENT_NODES="%s"\n' "${addresses% }"
    printf 'export FPAGENT_CERTS=%q\n' "$certs"
    [ -z "$http" ] || printf 'export FORKYPIG_URL=%s://%s\n' "http${tls:+s}" "$(gateway 1)"
    if [ -n "$tls" ]; then
        for variable in SSL_CERT_FILE CURL_CA_BUNDLE REQUESTS_CA_BUNDLE NODE_EXTRA_CA_CERTS; do
            printf 'export %s=%q\n' "$variable" "$dir/tls/bundle.pem"
        done
    fi
    [ ! -d "$tiny" ] || printf 'export FPAGENT_GUEST=%q\n' "$tiny"
}

if [ "$command" = env ]; then
    env_lines
    exit 0
fi
if [ "$command" = up ]; then
    find_fpagent
    return_build_to_owner
else
    find_fpagent built
fi
if [ "$command" != status ]; then
    # The lock makes concurrent calls wait for each other.
    exec 9>"$dir/.lock"
    flock 9
fi
"$command"
