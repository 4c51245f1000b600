#!/bin/sh
# shellcheck shell=dash
# The guest's part of a Compose project. The first argument names a function.
set -eu
# Has a file for each service, with its first container, its name and its folder. Asking Docker would slow each command down.
services=/etc/forkypig/services
runtime=/run/containerd/containerd.sock

# Functions for the build.

# Sets `daemon`, and waits until it listens.
start_daemon() { # SOCKET COMMAND...
    local socket="$1"
    shift
    rm -f "$socket"
    setsid "$@" </dev/null >>/var/log/docker.log 2>&1 &
    daemon=$!
    wait_until test -S "$socket"
}

wait_until() { # COMMAND...
    until "$@" >/dev/null 2>&1; do
        kill -0 $daemon 2>/dev/null || { tail -n 20 /var/log/docker.log >&2 && exit 1; }
        sleep 0.2
    done
}

start_docker() {
    rm -f /run/docker.pid /var/log/docker.log
    # Docker could start containerd itself, but gives it only 15 seconds. On a busy host that is too few.
    # The guest agent's `runc` makes the services reseed their random numbers in forks.
    start_daemon $runtime env "PATH=/run/forkypig/reseed/bin:$PATH" containerd
    start_dockerd
}

start_dockerd() {
    start_daemon /run/docker.sock dockerd --containerd $runtime
    wait_until docker version
}

unpack() { # DESTINATION FOLDER USUAL_FOLDER
    mkdir -p "$2" "${3%/*}"
    tar --extract --numeric-owner --keep-directory-symlink --warning=no-timestamp --directory "$1"
    [ -e "$3" ] || ln -s "$2" "$3"
}

# Each shell sets PWD anew, so the user's has another name.
compose() { PWD=${FORKYPIG_PWD:-$PWD} docker compose "$@"; }

config() { compose config --format json; }

# Snapshots would store the image's files a second time, as the guest's memory.
load() { docker load --quiet && sync && echo 1 >/proc/sys/vm/drop_caches; }

# Prints the paths that do not exist, each with a NUL after it.
missing() { for path; do [ -e "$path" ] || printf '%s\0' "$path"; done; }

# Replaces a part of the images' names. Docker has no command that gives an image a digest, except for a pull.
rename_images() { # OLD NEW
    kill "$(cat /run/docker.pid)"
    timeout 600 sh -c 'while [ -e /run/docker.pid ]; do sleep 0.2; done'
    sed -i "s/$1/$2/g" /var/lib/docker/image/*/repositories.json
    start_dockerd
}

build() { compose --progress plain build; }

up() { compose --progress plain up --detach --no-build --pull missing; }

containers() { docker ps --all --filter label=com.docker.compose.service "$@"; }

states() {
    containers --quiet | xargs -r docker inspect --format '{{.Id}} {{index .Config.Labels "com.docker.compose.service"}}
        {{- with .State}} {{.Status}} {{.ExitCode}} {{with index . "Health"}}{{.Status}}{{else}}none{{end}}{{end}}'
}

last_lines() { # CONTAINER
    docker logs --tail 30 "$1" 2>&1
    docker inspect --format '{{with index .State "Health"}}{{range .Log}}{{println "health check:" .Output}}{{end}}{{end}}' "$1" |
        sed '/^$/d' | tail -n 10
}

record_services() {
    mkdir -p $services
    containers --quiet | xargs docker inspect --format \
        '{{slice .Name 1}} {{index .Config.Labels "com.docker.compose.service"}} {{.Config.WorkingDir}}' |
        sort -rV | while read -r container service folder; do
            echo "$container $service $folder" >"$services/$service"
        done
    sync
}

# The entry point. Only a VM that boots the project's disk runs it.
boot() {
    start_docker
    trap 'kill $daemon; wait $daemon; exit' TERM
    up || echo "the services have not started" >&2
    wait $daemon
}

# Functions for clients.

# Makes the services see changed files. COPYING names those whose images have a copy of them. A mount of a single file keeps
# showing a file that was replaced, so its service restarts.
refresh() { # COPYING [SERVICE MOUNTED_PATH]...
    # shellcheck disable=SC2086 # one word for each service
    [ -z "$1" ] || compose --progress quiet up --build --no-deps --wait $1
    shift
    while [ $# != 0 ]; do
        if [ -f "$2" ] && [ "$2" -nt "$services/$1" ]; then
            compose --progress quiet restart --no-deps "$1"
            touch "$services/$1"
        fi
        shift 2
    done
}

create() { compose --progress quiet up --no-start --no-build --pull missing; }

stop_services() { compose --progress quiet stop; }

stop_all() { stop_services && docker ps --quiet | xargs -r docker stop >/dev/null; }

# Prints the kind, the name and the directory of each place with data, with tabs between them. A volume of an image has no
# name of its own, so it is named after its container and its path there. Other anonymous volumes only hide a mount's files.
data() {
    local container name image
    docker volume ls --filter label=com.docker.compose.volume \
        --format 'volume\t{{.Label "com.docker.compose.volume"}}\t{{.Mountpoint}}'
    containers --format '{{.ID}} {{.Label "com.docker.compose.service"}}-{{.Label "com.docker.compose.container-number"}}' |
        while read -r container name; do
            image=$(docker image inspect --format '{{json (index .Config "Volumes")}}' "$(docker inspect --format '{{.Image}}' "$container")")
            docker inspect --format '{{range .Mounts}}{{if .RW}}{{printf "%s\t%s\t%s\n" .Type .Destination .Source}}{{end}}{{end}}' "$container" |
                while IFS=$(printf '\t') read -r kind place source; do
                    case $kind:$image in
                        bind:*) [ ! -d "$source" ] || printf 'bind\t%s\t%s\n' "$name:$place" "$source" ;;
                        volume:*"\"$place\""* | volume:*"\"$place/\""*) printf 'image\t%s\t%s\n' "$name:$place" "$source" ;;
                    esac
                done
        done
}

# Prints the numbers of the user and the group of a service's programs, unless it names none.
owner() {
    check "$1"
    [ -z "$(docker inspect --format '{{.Config.User}}' "$container")" ] || docker exec "$container" sh -c 'echo "$(id -u):$(id -g)"'
}

# Prints each service and the folder of its programs.
folders() { cat $services/* | cut -d ' ' -f 2-; }

# Sets `container`.
check() { # SERVICE
    [ -f "$services/$1" ] || { echo "there is no service $1; the VM has $(cd $services && echo *)" >&2 && exit 1; }
    read -r container _ <"$services/$1"
}

# Runs a program. Docker would leave it running when its client ends, so its processes are marked with a variable.
execute() { # SERVICE USER FOLDER [NAME=VALUE...] -- PROGRAM...
    check "$1"
    local user="$2" folder="$3" mark terminal=false word part=variables
    shift 3
    [ ! -t 0 ] || terminal=true
    mark=FORKYPIG_EXEC=$(cat /proc/sys/kernel/random/uuid)

    for word; do
        shift
        case $part:$word in
            variables:--) part=program && set -- "$@" "$container" ;;
            variables:*) set -- "$@" --env "$word" ;;
            *) set -- "$@" "$word" ;;
        esac
    done

    # The second half has a session of its own, so it outlives the first, however that is ended.
    exec 3>&1
    {
        docker exec --interactive --tty=$terminal --user "$user" --workdir "$folder" --env "$mark" "$@" >&3 3>&- && echo 0 || echo $?
    } | setsid sh -c 'read -r code && exit "$code"; exec "$0" kill_marked "$1"' "$0" "$mark" >/dev/null 2>&1 3>&-
}

# Docker may be just starting the program, and does so even if its client has ended. So this waits for it.
kill_marked() { # NAME=VALUE
    local processes has_killed=false end
    end=$(($(date +%s) + 30))
    while [ "$(date +%s)" -lt $end ]; do
        processes=$(grep -lszxF "$1" /proc/[0-9]*/environ | cut -d / -f 3)
        if [ -n "$processes" ]; then
            # shellcheck disable=SC2086 # one word for each process
            kill -KILL $processes || true
            has_killed=true
        elif $has_killed; then
            return
        else
            sleep 0.5
        fi
    done
}

logs() { check "$1" && shift && exec docker logs "$@" "$container"; }

stop() { check "$1" && docker stop "$container" >/dev/null; }

# Prints the address of a service, or nothing if it shares the guest's network.
address() {
    check "$1"
    local mode address
    mode=$(docker inspect --format '{{.HostConfig.NetworkMode}}' "$container")
    case $mode in
        host) return ;;
        container:*) container=${mode#*:} ;;
    esac
    address=$(docker inspect --format '{{range .NetworkSettings.Networks}}{{.IPAddress}} {{end}}' "$container")
    [ -n "${address%% *}" ] || { echo "the service $1 does not run, or has no network" >&2 && exit 1; }
    echo "${address%% *}"
}

# As with `docker cp`, the guest's side may be `-` for a tar archive.
get() { check "$1" && exec docker cp --quiet --follow-link "$container:$2" "$3"; }
put() { check "$1" && exec docker cp --quiet "$2" "$container:$3"; }

create_folder() { mktemp -d /var/tmp/fpservice.XXXXXX; }
remove_folder() { rm -rf "$2"; }

"$@"
