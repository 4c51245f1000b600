# shellcheck shell=dash
# Follows service.sh. The first process of the tiny image's kernel: installs the agent on a disk that has no cloud-init.
trap 'sync; reboot -f' EXIT
mount -t devtmpfs dev /dev
mount -t proc proc /proc
while read -r module; do
    [ ! -f "/lib/modules/$module.ko" ] || insmod "/lib/modules/$module.ko"
done </etc/modules.disk

has() { [ -e "/mnt$1" ] || [ -L "/mnt$1" ]; }
for partition in /dev/vda*; do
    mount -t ext4 -o ro "$partition" /mnt 2>/dev/null || continue
    if has /etc && has /sbin/init; then
        # The kernel passes fp_seed from its command line: only with that disk does cloud-init install the agent.
        if [ -n "${fp_seed:-}" ] && has /usr/bin/cloud-init && ! has /etc/cloud/cloud-init.disabled; then exit; fi
        if has /etc/systemd/system/fpguest.service || has /etc/init.d/fpguest || has /bin/fpguest; then exit; fi
        mount -o remount,rw /mnt
        install_agent /fpguest /mnt
        umount /mnt
        [ -z "${manager:-}" ] || echo "forkypig: the guest agent is installed"
        exit
    fi
    umount /mnt
done
echo "forkypig: this disk has no root file system with ext4, so only cloud-init can install the guest agent"
