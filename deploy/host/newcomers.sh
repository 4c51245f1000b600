# `test-hosts.sh container`, `sudo`, `image` and `compose`: the machines on which a new user starts. Sourced by test-hosts.sh.
# shellcheck shell=bash disable=SC2154

# Creates a fresh Debian in $work/root, with a clone of this checkout's last commit at CLONE. It borrows this machine's
# certificate authorities, Rust toolchain and cargo-nextest, so that a test needs only package mirrors.
make_fresh_system() { # SUITE CLONE MMDEBSTRAP_OPTION...
    local root=$work/root
    git -C "$repo" diff --quiet HEAD || say "warning: uncommitted changes are not tested"
    say "installing Debian $1"
    mmdebstrap --quiet --dpkgopt=force-unsafe-io --aptopt='Acquire::Check-Valid-Until "false"' "${@:3}" "$1" "$root" "$(mirror "$1")"
    printf '127.0.0.1 localhost %s\n' "$HOSTNAME" >"$root/etc/hosts"

    cp -a "$(cd "$repo" && rustc --print sysroot)"/{bin,lib} "$root/usr/local/"
    cp "$(command -v cargo-nextest)" "$root/usr/local/bin/"
    cp -r /usr/local/share/ca-certificates "$root/usr/local/share/"
    [ ! -x "$root/usr/sbin/update-ca-certificates" ] || chroot "$root" update-ca-certificates >/dev/null

    git clone --quiet --no-hardlinks "$repo" "$root$2"
}

# Prints the path of Docker's default seccomp profile, from Debian's package of its sources.
docker_seccomp_profile() {
    if [ ! -s "$hosts/seccomp.json" ]; then
        (cd "$work" && apt-get download -qq -o APT::Sandbox::User=root golang-github-docker-docker-dev)
        dpkg-deb --fsys-tarfile "$work"/golang-*.deb | tar -xO --wildcards '*/profiles/seccomp/default.json' >"$hosts/seccomp.json"
    fi
    printf '%s\n' "$hosts/seccomp.json"
}

runc() { command runc --root "$work/runc" "$@"; }
container=forkypig-test-$$

# Runs a command as `docker run` would, on a new overlay over $work/root. CHANGE is a jq filter for the configuration.
run_container() { # CHANGE COMMAND...
    local bundle profile
    profile=$(docker_seccomp_profile)
    bundle=$(mktemp -d "$work/bundle.XXXXXX")
    mkdir "$bundle"/{root,upper,overlay}

    runc spec --bundle "$bundle"
    mv "$bundle"/{config,spec}.json
    jq --from-file "$repo/deploy/host/docker-defaults.jq" --slurpfile profile "$profile" --arg root "$bundle/root" \
        --args -- "${@:2}" <"$bundle/spec.json" | jq "$1" >"$bundle/config.json"

    env --chdir "$bundle" unshare --mount sh -c '
        mount -t overlay -o lowerdir=../root,upperdir=upper,workdir=overlay overlay root &&
            exec runc --root ../runc run "$1"' - "$container" </dev/null
}

remove_container() { [ ! -d "$work/runc/$container" ] || runc delete --force "$container"; }

test_in_container() {
    make_fresh_system bookworm /root/forkypig --variant=minbase
    # It shares this machine's network, to reach the mirrors.
    run_container '.linux.namespaces -= [{type: "network"}]' bash /root/forkypig/deploy/host/newcomer
}

test_with_sudo() {
    local clone=/home/newcomer/forkypig
    # An installed Debian has the dynamic busybox for its initrd.
    make_fresh_system trixie $clone --variant=standard --include=busybox,git,sudo
    chroot "$work/root" useradd --shell /bin/bash newcomer
    chroot "$work/root" chown -R newcomer: /home/newcomer
    chmod -R go= "$work/root/home/newcomer"
    echo 'newcomer ALL=(ALL) NOPASSWD: ALL' >"$work/root/etc/sudoers.d/newcomer"

    # Unlike chroot, pivot_root leaves a root that is a mount point, as on an installed system.
    unshare --mount --pid --fork --kill-child bash -ec '
        mount --bind "$1" "$1"
        cd "$1"
        for there in sys dev; do mount --rbind "/$there" "$there"; done
        mount -t proc proc proc
        pivot_root . mnt
        umount --lazy /mnt
        su - newcomer -c "umask 077 && bash $2/deploy/host/newcomer sudo" || exit' - "$work/root" $clone </dev/null
}

has_link() { grep -q '^http://127.0.0.1:7480/' "$work/log"; }
has_link_or_ended() { has_link || ! kill -0 "$runner" 2>/dev/null; }

# Starts the container image with a volume, and waits for the link to its console. Sets `runner`.
start_image() {
    local volume="{destination: \"/var/lib/fpagent\", source: \"$work/volume\", options: [\"bind\"]}"
    : >"$work/log"
    run_container ".mounts += [$volume]" /usr/libexec/fpagent/container-init > >(tee "$work/log") 2>&1 &
    runner=$!
    wait_until 300 has_link_or_ended && has_link || die "the container has printed no link to its console"
}

stop_image() {
    runc kill "$container" TERM
    wait "$runner" || die "the container has not stopped cleanly"
}

test_image() { # FILE
    local layer client=(runc exec "$container" fpagent)
    say "unpacking the image"
    mkdir "$work"/{image,root,volume}
    tar -xf "$1" -C "$work/image"
    for layer in $(jq -r '.[0].Layers[]' "$work/image/manifest.json"); do tar -xf "$work/image/$layer" -C "$work/root"; done

    say "starting a container"
    start_image
    say "the first forks run"
    "${client[@]}" exec parent-1 -- sh -c 'echo kept >/dev/note'
    "${client[@]}" doctor
    if "${client[@]}" doctor --untrusted >/dev/null 2>&1; then die "doctor --untrusted passes in a default container"; fi

    say "stopping the container"
    stop_image
    say "starting its replacement"
    start_image
    "${client[@]}" vm wait parent-1 --for running
    [ "$("${client[@]}" exec parent-1 -- cat /dev/note)" = kept ] || die "the VM has lost its memory"
    "${client[@]}" fork parent-1
    stop_image
    say "the VMs have survived the replacement of their container"
}

test_compose() { # FILE
    install -D "$repo/deploy/host/compose" "$work/in/run.sh"
    cp "$repo/deploy/docker/compose.yaml" "$work/in/"
    gzip --decompress <"$1" >"$work/in/image.tar"
    make_host docker
    emulate docker "$work/in" 5400 "${counting_clock[@]}"
}
