# shellcheck shell=sh disable=SC2154
# Follows service.sh. Installs the agent from the disk with the settings of the first boot. cloud-init runs this script
# as root, before the user's own scripts.
disk=$(mktemp -d)
mount -o ro /dev/disk/by-label/CIDATA "$disk"
install_agent "$disk/fpguest" ""
umount "$disk"
rmdir "$disk"
# On systems with SELinux, services may start only programs with the right label.
if command -v restorecon >/dev/null 2>&1; then restorecon "$program"; fi

# Tells the agent to wait for cloud-init, and then to turn it off.
mkdir -p /run/forkypig
: >/run/forkypig/cloud-init

case $manager in
    systemd)
        systemctl daemon-reload
        systemctl start --no-block fpguest.service
        ;;
    openrc) rc-service fpguest start ;;
esac
