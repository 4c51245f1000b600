#!/usr/bin/env bash
# Builds the Debian package.
. "$(dirname "$0")/lib.sh"

usage() {
    cat <<'USAGE'
usage: deploy/package.sh [DIR]

Builds the Debian package fpagent_VERSION_amd64.deb in DIR (default: target/package) and prints its path.
The package contains the optimized agent, the guest agent, the tiny guest image, a systemd unit, shell
completions and manual pages.

The package is for Debian 12, Debian 13 and Ubuntu 24.04. Build it on the oldest system that will use it:
it does not run with an older C library than the one it was built with.

Install the package with:
  apt install ./fpagent_*.deb                          Debian 13, Ubuntu 24.04
  apt install -t bookworm-backports ./fpagent_*.deb    Debian 12, whose own QEMU is too old
Then `fpagent quickstart` leads to a first fork.

Environment:
  FPAGENT   the agent's program to package. By default, builds the optimized agent, which takes long
USAGE
}

case "${1:-}" in
    -h | --help) usage; exit 0 ;;
    -*) usage >&2; exit 2 ;;
esac
out=${1:-$(target_dir)/package}
for tool in dpkg-deb dpkg-shlibdeps gzip; do
    command -v "$tool" >/dev/null || die "$tool is missing; deploy/deps.sh installs it"
done

[ -n "${FPAGENT:-}" ] || say "building the optimized agent"
find_fpagent dist
if grep -q FPAGENT_FAILPOINT "$fpagent"; then
    [ -n "${FPAGENT:-}" ] || die "$fpagent has failpoints: turn debug assertions off for the profile dist"
    say "warning: $fpagent is a development build with failpoints; do not publish this package"
fi
image=$repo/.local/image/tiny
"$repo/deploy/build-image.sh" tiny "$image"

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
root=$work/root
install -D -m 755 "$fpagent" "$root/usr/bin/fpagent"
strip --strip-unneeded "$root/usr/bin/fpagent"
install -D -m 755 "$(target_dir)/x86_64-unknown-linux-gnu/guest/fpguest" "$root/usr/share/fpagent/fpguest"
for file in vmlinuz initrd disk.qcow2 modules.tar.zst image.env; do
    install -D -m 644 "$image/$file" "$root/usr/share/fpagent/tiny/$file"
done
install -D -m 755 "$repo/deploy/docker/container-init" "$root/usr/libexec/fpagent/container-init"
install -D -m 644 -t "$root/usr/lib/systemd/system" "$repo"/deploy/package/*.service
install -D -m 755 "$repo/deploy/package/hold-vms" "$root/usr/libexec/fpagent/hold-vms"
for tunnel in wg-quick@ openvpn@ openvpn-client@ nebula@; do
    install -D -m 644 "$repo/deploy/package/tunnel.conf" "$root/usr/lib/systemd/system/$tunnel.service.d/fpagent.conf"
done
install -D -m 644 "$repo/deploy/package/fpagent.conf" "$root/etc/fpagent/fpagent.conf"
install -D -m 644 -t "$root/usr/share/doc/fpagent" "$repo"/{README,CHANGELOG}.md
# Messages name pages in docs/.
(cd "$repo" && find docs -name "*.md" -exec install -D -m 644 {} "$root/usr/share/doc/fpagent/{}" \;)
install -D -m 644 "$repo/LICENSE" "$root/usr/share/doc/fpagent/copyright"
install -m 644 "$repo/agent/services/console/dist/licenses.txt" "$root/usr/share/doc/fpagent/console-licenses.txt"
complete() { # SHELL FILE
    mkdir -p "$(dirname "$root/$2")"
    "$fpagent" completion "$1" >"$root/$2"
}
complete bash usr/share/bash-completion/completions/fpagent
complete zsh usr/share/zsh/vendor-completions/_fpagent
complete fish usr/share/fish/vendor_completions.d/fpagent.fish
"$fpagent" man "$root/usr/share/man/man1"
gzip -9 -n "$root"/usr/share/man/man1/*

version=$("$fpagent" --version | cut -d ' ' -f 2)
# Adds the time of the last commit, so that apt recognizes a newer build as an upgrade.
version+=+$(git -C "$repo" log -1 --format=%cd.%h --date=format:%Y%m%d%H%M 2>/dev/null || date -u +%Y%m%d%H%M)
mkdir -p "$work/debian" "$root/DEBIAN"
: >"$work/debian/control"
libraries=$(cd "$work" && dpkg-shlibdeps -O "root/usr/bin/fpagent" 2>/dev/null | sed -n 's/^shlibs:Depends=//p')
cat >"$root/DEBIAN/control" <<CONTROL
Package: fpagent
Version: $version
Architecture: amd64
Maintainer: The Forky Pig developers <fpagent@localhost>
Section: admin
Priority: optional
Depends: $libraries, qemu-system-x86 (>= 1:8.2), qemu-utils, init-system-helpers, kmod
Recommends: ovmf, ca-certificates, erofs-utils, pci.ids
Installed-Size: $(du -sk "$root" | cut -f 1)
Description: forks running virtual machines as fork(2) forks processes
 Turns a running QEMU guest into many independent running guests,
 on this host or on other hosts. The guests share memory and
 disk copy-on-write. Every host runs this agent; the agents form a cluster.
CONTROL
printf '/etc/fpagent/fpagent.conf\n' >"$root/DEBIAN/conffiles"
for script in postinst prerm postrm; do
    install -m 755 "$repo/deploy/package/$script" "$root/DEBIAN/$script"
done
mkdir -p "$out"
package=$out/fpagent_${version}_amd64.deb
dpkg-deb --root-owner-group -Zxz --build "$root" "$package" >/dev/null
say "$package: $(du -h "$package" | cut -f 1)"
printf '%s\n' "$package"
