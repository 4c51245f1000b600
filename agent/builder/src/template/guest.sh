#!/dev/.forkypig/busybox sh
# shellcheck shell=dash
# The guest's part of the build of a template. The first argument names a function.
set -eu
started=/var/log/forkypig-start

# Looks only at the image's programs. `command -v` would also find those that are built into busybox.
has() { # PROGRAM
    for folder in /usr/local/bin /usr/local/sbin /usr/bin /usr/sbin /bin /sbin; do
        [ ! -x "$folder/$1" ] || return 0
    done
    return 1
}

install_packages() { # DEBIAN_NAME...
    if has apt-get; then
        apt-get update -qq -o Acquire::Retries=0 &&
            DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$@"
    elif has apk; then
        apk add --no-cache "$@"
    elif has zypper; then
        zypper --non-interactive install "$@"
    elif has pacman; then
        pacman -Sy --noconfirm "$@"
    else
        for manager in dnf microdnf yum; do
            has $manager || continue
            echo "$@" | sed 's/iproute2/iproute/' | xargs $manager install -y
            return
        done
        return 1
    fi
}

# Creates a user, unless it exists or is a number. Not all images have useradd.
add_user() { # USER[:GROUP]
    local name="${1%%:*}" id=1000
    case $name in
        -* | *[!A-Za-z0-9_.-]*) echo "$name is not a valid name of a user" >&2 && exit 1 ;;
        *[!0-9]*) ! id -u "$name" >/dev/null 2>&1 || return 0 ;;
        *) return 0 ;;
    esac
    touch /etc/passwd /etc/group
    while grep -q "^[^:]*:[^:]*:$id:" /etc/passwd /etc/group; do id=$((id + 1)); done
    grep -q "^$name:" /etc/group || echo "$name:x:$id:" >>/etc/group
    echo "$name:x:$id:$(grep "^$name:" /etc/group | cut -d : -f 3)::/home/$name:/bin/bash" >>/etc/passwd
    [ ! -e /etc/shadow ] || echo "$name:*:::::::" >>/etc/shadow
    mkdir -p "/home/$name"
    [ ! -d /etc/skel ] || find /etc/skel -mindepth 1 -maxdepth 1 -exec cp -an {} "/home/$name/" \;
    chown -R "$name:$name" "/home/$name"
}

# Adds what E2B's clients expect in every template.
provision() {
    for one in bash:bash sudo:sudo curl:curl git:git ss:iproute2 pgrep:procps; do
        has "${one%:*}" || set -- "$@" "${one#*:}"
    done
    if [ $# != 0 ]; then
        echo "installing $*"
        install_packages ca-certificates "$@" ||
            echo "warning: cannot install $*; add them to the image, or build with a network and skip_cache"
    fi
    has bash || { echo "the image needs bash, in which E2B's clients run all commands" >&2 && exit 1; }
    add_user user
    mkdir -p /etc/sudoers.d /etc/profile.d /code
    chmod 777 /code
    echo 'user ALL=(ALL:ALL) NOPASSWD: ALL' >/etc/sudoers.d/forkypig
    chmod 440 /etc/sudoers.d/forkypig
    cat >/etc/profile.d/00-forkypig-path.sh <<'PROFILE'
# /etc/profile replaces PATH. Commands run in login shells, and need the PATH of the template.
if [ -n "${BASH_VERSION:-}" ]; then
    while IFS= read -r -d '' _variable; do
        case $_variable in PATH=*) export "$_variable" ;; esac
    done </proc/$$/environ
    unset _variable
fi
PROFILE
}

# Stores the settings of the template. As with E2B, all users may then install packages below /usr/local.
configure() { # FILE TEXT FILE TEXT
    printf %s "$2" >"$1"
    printf %s "$4" >"$3"
    [ ! -d /usr/local ] || find /usr/local -xdev -type d -exec chmod a+rwx {} +
    rm -rf $started
    mkdir -p $started
    chmod 1777 $started
    sync
}

enter() { # FOLDER
    if [ -n "$1" ]; then cd "$1"; elif [ -d "$HOME" ]; then cd; fi
}

folder() { enter "$1" && printf %s "$PWD"; }

run() { # FOLDER COMMAND
    enter "$1"
    exec /bin/bash -l -c "$2"
}

# Leaves a command running.
start() { # FOLDER COMMAND
    enter "$1"
    setsid sh -c '/bin/bash -l -c "$1"; echo $? >"$0"' $started/status "$2" </dev/null >$started/output 2>&1 &
}

# Prints the exit code of that command, if it has ended.
start_status() { [ ! -e $started/status ] || cat $started/status; }

start_output() { [ ! -e $started/output ] || tail -n 100 $started/output; }

# Prints a file of JSON, which may be missing.
read_json() { if [ -e "$1" ]; then cat "$1"; else echo '{}'; fi; }

"$@"
