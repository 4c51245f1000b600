#!/dev/.forkypig/busybox sh
# shellcheck shell=dash
# The guest's part of the build of a template. The first argument names a function.
set -eu
started=/var/log/forkypig-start
managers='apt-get apk zypper pacman dnf microdnf yum'
# The programs that E2B's clients run, and the others of E2B's templates. Each has the name of its package in Debian.
essentials='bash:bash sudo:sudo curl:curl git:git ss:iproute2 pgrep:procps'
others='jq:jq less:less ping:iputils-ping ssh:openssh-client sshd:openssh-server socat:socat fusermount3:fuse3
    iptables:iptables nft:nftables'

# Looks only at the image's programs. `command -v` would also find those that are built into busybox.
has() { # PROGRAM
    for folder in /usr/local/bin /usr/local/sbin /usr/bin /usr/sbin /bin /sbin; do
        [ ! -x "$folder/$1" ] || return 0
    done
    return 1
}

# Prints the names that a package of Debian has for a package manager.
packages_for() { # MANAGER DEBIAN_NAME
    case $1:$2 in
        apt-get:*) echo "$2" ;;
        *:iputils-ping) echo iputils ;;
        *dnf:iproute2 | yum:iproute2) echo iproute ;;
        *dnf:procps | yum:procps | pacman:procps) echo procps-ng ;;
        *dnf:openssh-client | yum:openssh-client) echo openssh-clients ;;
        pacman:openssh-* | zypper:openssh-*) echo openssh ;;
        *) echo "$2" ;;
    esac
}

# Sets `manager`, and `missing` to Debian's names of the packages that the image lacks.
find_missing() { # PROGRAMS
    for manager in $managers none; do
        ! has "$manager" || break
    done
    missing=''
    for one in $1; do
        has "${one%:*}" || missing="$missing ${one#*:}"
    done
}

# Prints the packages that `install_set` would install.
installable() { # essentials|all
    if [ "$1" = all ]; then find_missing "$essentials $others"; else find_missing "$essentials"; fi
    [ "$manager" = none ] || printf %s "$missing"
}

# Installs the packages of missing programs. Fails only if another attempt could do better.
install_missing() { # PROGRAMS
    find_missing "$1"
    [ -n "$missing" ] && [ "$manager" != none ] || return 0

    set --
    for one in $missing; do
        set -- "$@" "$(packages_for "$manager" "$one")"
    done
    echo "installing $*"
    set -- ca-certificates "$@"
    case $manager in
        apt-get)
            apt-get update -qq -o Acquire::Retries=0
            DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$@"
            ;;
        apk) apk add --no-cache "$@" ;;
        zypper) zypper --non-interactive install "$@" ;;
        pacman) pacman -Sy --noconfirm --needed "$@" ;;
        *) $manager install -y "$@" ;;
    esac
}

# Ends with 1 if the essentials cannot be installed, and with 3 if only the others cannot.
install_set() { # essentials|all
    trap 'exit 1' EXIT
    install_missing "$essentials"
    trap 'exit 3' EXIT
    [ "$1" != all ] || install_missing "$others"
    trap - EXIT
}

# Creates a home with the usual files, and gives all of its content to its user.
prepare_home() { # USER
    mkdir -p "/home/$1"
    [ ! -d /etc/skel ] || find /etc/skel -mindepth 1 -maxdepth 1 -exec cp -an {} "/home/$1/" \;
    chown -hR "$(id -u "$1"):$(id -g "$1")" "/home/$1/"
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
    prepare_home "$name"
}

# Adds what E2B's clients expect in every template.
provision() {
    find_missing "$essentials $others"
    [ -z "$missing" ] || [ "$manager" != none ] ||
        echo "warning: the image has no known package manager, and lacks$missing"
    has bash || { echo "the image needs bash, in which E2B's clients run all commands" >&2 && exit 1; }
    add_user user
    mkdir -p /etc/sudoers.d /etc/profile.d /code
    chmod 777 /code
    echo 'user ALL=(ALL:ALL) NOPASSWD: ALL' >/etc/sudoers.d/forkypig
    chmod 440 /etc/sudoers.d/forkypig
    touch /etc/group
    sed -Ei '/^(sudo|wheel):/ { /[:,]user(,|$)/! { s/$/,user/; s/:,user$/:user/ } }' /etc/group

    cat >/etc/profile.d/00-forkypig-path.sh <<'PROFILE'
# /etc/profile replaces PATH. Commands run in login shells, and need the PATH of the template.
if [ -n "${BASH_VERSION:-}" ]; then
    while IFS= read -r -d '' _variable; do
        case $_variable in PATH=*) export "$_variable" ;; esac
    done </proc/$$/environ
    unset _variable
fi
PROFILE
    grep -qs '^# Forky Pig' /etc/profile || cat >>/etc/profile <<'PROFILE'

# Forky Pig: as at E2B, commands get what installers have added to ~/.bashrc and ~/.profile.
if [ -n "${BASH_VERSION:-}" ] && [ -z "${_forkypig_profile:-}" ]; then
    _forkypig_profile=1
    export SHELL=/bin/bash PS1='\w $ '
    [ ! -f ~/.bashrc ] || . ~/.bashrc
    # Without ~/.bash_profile, bash reads this file itself.
    [ ! -f ~/.bash_profile ] || [ ! -f ~/.profile ] || . ~/.profile
fi
PROFILE
}

# Prints those of the named variables that a login shell has, each after a NUL.
login_variables() { # NAME...
    exec /bin/bash -l -c 'for _name; do [ -z "${!_name+set}" ] || printf "\0%s" "$_name=${!_name}"; done' bash "$@"
}

free_bytes() { echo $(($(stat -f -c '%a * %S' /))); }

# Makes the kernel reuse a few megabytes for the inodes that a command reads. The template stores every touched page.
with_small_cache() { # COMMAND...
    local control=/sys/fs/cgroup/cgroup.subtree_control group=/sys/fs/cgroup/forkypig-build before=-
    ! grep -qs memory $control || before=+
    # A step may have changed the mounts.
    if ! { [ -e $control ] && echo +memory >$control && mkdir $group; } 2>/dev/null; then
        "$@"
        return
    fi

    echo 6M >$group/memory.high
    (echo 0 >$group/cgroup.procs && "$@")
    rmdir $group
    echo "${before}memory" >$control
}

# Lets everybody change all that is in these folders.
open_folders() { # FOLDER...
    mkdir -p "$@"
    with_small_cache find -H "$@" -xdev ! -type l ! -perm 777 -exec chmod 777 {} +
}

# Stores the settings of the template. As at E2B, `user` may then change what root's steps have left in three folders.
configure() { # FILE TEXT FILE TEXT [FOLDER_TO_OPEN...]
    printf %s "$2" >"$1"
    printf %s "$4" >"$3"

    ! id -u user >/dev/null 2>&1 || prepare_home user
    shift 4
    [ $# = 0 ] || open_folders "$@"

    # At E2B, systemd applies these at a boot after the steps.
    for settings in /etc/sysctl.d/*.conf /etc/sysctl.conf; do
        [ ! -f "$settings" ] || sysctl -e -q -p "$settings" || echo "warning: cannot apply all of $settings"
    done

    rm -rf $started
    mkdir -p $started
    chmod 1777 $started
    sync
}

# Starts Docker if its package has enabled its service, as systemd does at E2B.
start_docker() {
    [ -L /etc/systemd/system/multi-user.target.wants/docker.service ] && has dockerd || return 0
    ! docker version >/dev/null 2>&1 || return 0

    echo "starting Docker"
    rm -f /run/docker.pid
    # Docker could start containerd itself, but gives it only 15 seconds. On a busy host that is too few.
    setsid containerd </dev/null >/var/log/containerd.log 2>&1 &
    if while_alive $! ctr version; then
        setsid dockerd --containerd /run/containerd/containerd.sock </dev/null >/var/log/docker.log 2>&1 &
        ! while_alive $! docker version || return 0
    fi
    echo "warning: Docker does not start: $(tail -qn 3 /var/log/containerd.log /var/log/docker.log 2>/dev/null)"
}

# Repeats a command until it succeeds. Fails when the process has ended, or after 300 attempts.
while_alive() { # PID COMMAND...
    local pid="$1"
    shift
    for _ in $(seq 300); do
        ! "$@" >/dev/null 2>&1 || return 0
        kill -0 "$pid" 2>/dev/null || break
        sleep 1
    done
    return 1
}

# Writes the file in which programs for E2B find their template.
identify() { # TEMPLATE BUILD
    printf 'ENV_ID=%s\nTEMPLATE_ID=%s\nBUILD_ID=%s\n' "$1" "$1" "$2" >/.e2b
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
