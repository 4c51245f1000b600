#!/bin/sh
# The first part of both scripts that install Forky Pig's guest agent.
set -eu
program=/usr/local/sbin/fpguest

# Copies the agent into a system, and makes later boots start it. ROOT is empty for the running system. Sets `manager`.
install_agent() { # FILE ROOT
    if [ -e "$2/usr/lib/systemd/systemd" ] || [ -e "$2/lib/systemd/systemd" ]; then manager=systemd; else manager=; fi
    # Some packages bring systemd along although it is not the init.
    if [ -e "$2/sbin/openrc-run" ] || [ -e "$2/usr/sbin/openrc-run" ]; then
        case $(readlink "$2/sbin/init" || true) in *systemd) ;; *) manager=openrc ;; esac
    fi
    if [ -z "$manager" ] && [ -d "$2/etc/runit" ]; then manager=runit; fi

    mkdir -p "$2/usr/local/sbin" "$2/etc/forkypig"
    cp "$1" "$2$program.new"
    chmod 755 "$2$program.new"
    mv "$2$program.new" "$2$program"
    # Forks get SSH host keys of their own.
    : >"$2/etc/forkypig/ssh-host-keys"

    case $manager in
        systemd)
            mkdir -p "$2/etc/systemd/system/sysinit.target.wants"
            cat >"$2/etc/systemd/system/fpguest.service" <<UNIT
[Unit]
Description=Forky Pig guest agent
DefaultDependencies=no
After=systemd-journald.socket local-fs.target
Conflicts=shutdown.target
Before=shutdown.target
StartLimitIntervalSec=0

[Service]
ExecStart=$program agent
Restart=always
RestartSec=0.2
# The programs of exec belong to this service.
OOMPolicy=continue
TasksMax=infinity
LimitNOFILE=1048576

[Install]
WantedBy=sysinit.target
UNIT
            ln -sf ../fpguest.service "$2/etc/systemd/system/sysinit.target.wants/"
            ;;
        openrc)
            mkdir -p "$2/etc/runlevels/default"
            cat >"$2/etc/init.d/fpguest" <<SERVICE
#!/sbin/openrc-run
description="Forky Pig guest agent"
supervisor=supervise-daemon
command=$program
command_args=agent
rc_ulimit="-n 1048576"
start_pre() { modprobe -q virtio_console || true; }
SERVICE
            chmod 755 "$2/etc/init.d/fpguest"
            ln -sf /etc/init.d/fpguest "$2/etc/runlevels/default/"
            ;;
        runit)
            mkdir -p "$2/etc/sv/fpguest" "$2/etc/runit/runsvdir/default"
            printf '#!/bin/sh\nexec %s agent 2>&1\n' "$program" >"$2/etc/sv/fpguest/run"
            chmod 755 "$2/etc/sv/fpguest/run"
            ln -sfn /etc/sv/fpguest "$2/etc/runit/runsvdir/default/fpguest"
            ;;
        *) echo "Forky Pig's agent is installed as $program, but no known service manager starts it" >&2 ;;
    esac
}
