#!/bin/sh
# Removes the card's hardware address from the network settings that cloud-init has written, because a fork has another.
for folder in netplan systemd/network NetworkManager/system-connections sysconfig udev/rules.d; do
    grep -rilF @MAC@ "/etc/$folder" 2>/dev/null | while read -r file; do sed -i '/@MAC@/Id' "$file"; done
done
if ls /etc/systemd/network/10-cloud-init-e* >/dev/null 2>&1; then
    networkctl reload
fi
