#!/usr/bin/env bash
# Makes the files of a release.
. "$(dirname "$0")/lib.sh"

usage() {
    cat <<'USAGE'
usage: deploy/release.sh [DIR]
       deploy/release.sh --notes TAG

Makes the files of a release in DIR (default: target/release-files), and prints their paths. Publishes nothing.

  fpagent_VERSION+TIME.COMMIT_amd64.deb   the Debian package (deploy/package.sh)
  fpagent-VERSION-x86_64-linux.tar.xz     the package's files, for any system with glibc 2.34 or newer
  fpagent-VERSION-image.tar.gz            the container image, for `docker load`. Left out without CAP_SYS_ADMIN
  Containerfile, compose.yaml             the image's recipe, and three nodes for Docker Compose
  fpagent-VERSION-client-x86_64-linux     the client-only programs (deploy/build-client.sh). That for macOS is left
  fpagent-VERSION-client-arm64-macos      out without micromamba or FPAGENT_MACOS
  forkypig-VERSION-py3-none-SYSTEM.whl    the Python package with each of these programs, and for `any` without one
  forkypig-VERSION.tgz                    the TypeScript package with both. Left out without Node.js 26 or newer
  SHA256SUMS                              their checksums, for `sha256sum --check`

First installs missing packages (deploy/deps.sh). Run it on Debian 12, the oldest supported system: the agent
does not run with an older C library than the one it was built with.

--notes prints the changelog's section for a tag such as v1.2.3, and fails unless the sources have that version.

Environment:
  FPAGENT         the agent's program to release. By default, builds the optimized agent, which takes long
  FPAGENT_MACOS   a client-only program that was built on a Mac
  FP_COMPLETE     if set, fail instead of leaving a file out
USAGE
}

print_notes() { # TAG
    local version notes
    version=$(product_version)
    [ "$1" = "v$version" ] || die "the tag is $1, but the sources have version $version"

    notes=$(awk -v version="$version" '/^## / { is_inside = $2 == version; next } is_inside' "$repo/CHANGELOG.md")
    [ -n "$notes" ] || die "CHANGELOG.md has no section for $version"
    # On the page of a release, relative links would lead nowhere.
    sed -E "s,\]\(([^):#]+[)#]),](${GITHUB_SERVER_URL:-}/${GITHUB_REPOSITORY:-}/blob/$1/\1,g" <<<"$notes"
}

leave_out() { # WHAT_AND_WHY
    [ -z "${FP_COMPLETE:-}" ] || die "cannot make $1"
    say "warning: leaving out $1"
}

case "${1:-}" in
    -h | --help) usage; exit 0 ;;
    --notes) print_notes "${2:?--notes needs a tag}"; exit ;;
    -*) usage >&2; exit 2 ;;
esac
[ $# -le 1 ] || { usage >&2; exit 2; }
out=${1:-$(target_dir)/release-files}
mkdir -p "$out"

version=$(product_version)
"$repo/deploy/deps.sh" --release >&2
hash -r
find_fpagent dist
[ "$("$fpagent" --version | cut -d ' ' -f 2)" = "$version" ] || die "$fpagent is not of version $version"

# That of RHEL 9 and Ubuntu 22.04, and older than those of the systems that package QEMU 8.2.
oldest_glibc=2.34
needed_glibc=$(objdump --dynamic-syms "$fpagent" | grep -oP 'GLIBC_\K[0-9.]+' | sort --version-sort | tail -n 1)
printf '%s\n' "$needed_glibc" $oldest_glibc | sort --check=quiet --version-sort ||
    die "$fpagent needs glibc $needed_glibc, and a release only $oldest_glibc; build it on Debian 12"

# DIR gets the files only when all of them are complete.
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
files=$work/files
package=$(FPAGENT=$fpagent "$repo/deploy/package.sh" "$files" | tail -n 1)

say "making the archive"
name=fpagent-$version-x86_64-linux
dpkg-deb --extract "$package" "$work/$name"
tar -C "$work" --sort=name --owner=0 --group=0 --numeric-owner -c "$name" | xz -T0 >"$files/$name.tar.xz"

cp "$repo"/deploy/docker/{Containerfile,compose.yaml} "$files/"
if has_capability SYS_ADMIN; then
    "$repo/deploy/docker/build.sh" "$package" "$files/fpagent-$version-image.tar.gz"
else
    leave_out "the container image, whose build needs CAP_SYS_ADMIN"
fi

say "building the client-only programs"
"$repo/deploy/build-client.sh" linux "$files" >/dev/null
if [ -n "${FPAGENT_MACOS:-}" ]; then
    install -m 755 "$FPAGENT_MACOS" "$files/fpagent-$version-client-arm64-macos"
elif command -v micromamba >/dev/null; then
    "$repo/deploy/build-client.sh" macos "$files" >/dev/null
else
    leave_out "the client for macOS, whose build needs micromamba"
fi

has_node || leave_out "the TypeScript package, whose build needs Node.js 26 or newer, with npm"
"$repo/deploy/build-packages.sh" "$files" "$files"/fpagent-*-client-*

(cd "$files" && sha256sum -- *) >"$work/SHA256SUMS"
mv "$work/SHA256SUMS" "$files/"
for file in "$files"/*; do
    mv "$file" "$out/"
    printf '%s\n' "$out/${file##*/}"
done
