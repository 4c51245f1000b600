#!/usr/bin/env bash
# Implements `deploy/bench.sh kvm`: gathers the products and their images in a folder, runs tests/bench/kvm with it on a
# host with KVM, and writes the results to OUT_DIR.
#
# usage: deploy/bench/kvm.sh OUT_DIR PASSES PRODUCT...
. "$(dirname "$0")/../lib.sh"

out=$1 passes=$2 products=("${@:3}")
peer_packages=(microsandbox==0.7.11 smolmachines==1.37.3)
peers=$repo/.local/peers
image=$repo/.local/image/tiny

# Installs both peers in .local/peers, unless these versions are there.
install_peers() {
    local disk
    [ "$(cat "$peers/.stamp" 2>/dev/null)" != "${peer_packages[*]}" ] || return 0
    say "installing ${peer_packages[*]}"
    rm -rf "$peers"
    PATH=$repo/.local/python/bin:$PATH pip install --quiet --disable-pip-version-check --no-compile --no-deps \
        --target "$peers" "${peer_packages[@]}"
    # smolvm would unpack these sparse files of 30 GiB at its first start, which takes minutes in an emulated host.
    mkdir "$peers/templates"
    for disk in {storage,overlay}-template.ext4; do
        zstd --quiet --decompress --sparse "$peers/smol/$disk.zst" -o "$peers/templates/$disk"
    done
    printf '%s\n' "${peer_packages[*]}" >"$peers/.stamp"
}

# Writes the peers' container image, as `docker save` would. It has one layer, with busybox and `work`.
write_peer_image() {
    local dir=$work/image root=$work/image/root name
    mkdir -p "$root"/{bin,dev,etc,proc,root,run,sys,tmp,w}
    cp "$work/work" "$(command -v busybox)" "$root/bin"
    for name in $(busybox --list); do [ "$name" = busybox ] || ln -s busybox "$root/bin/$name"; done
    echo 'root:x:0:0:root:/root:/bin/sh' >"$root/etc/passwd"
    echo 'root:x:0:' >"$root/etc/group"
    (cd "$root" && tar --create --sort=name --owner=0 --group=0 --mtime=@0 --file ../layer.tar -- *)
    cat >"$dir/config.json" <<JSON
{"architecture": "amd64", "os": "linux",
 "config": {"Env": ["PATH=/bin"], "Cmd": ["/bin/sleep", "1000000"], "WorkingDir": "/"},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum <"$dir/layer.tar" | cut -d ' ' -f 1)"]}}
JSON
    echo '[{"Config": "config.json", "RepoTags": ["busybox:latest"], "Layers": ["layer.tar"]}]' >"$dir/manifest.json"
    tar --create --file "$work/busybox.tar" --directory "$dir" config.json layer.tar manifest.json
    rm -r "$dir"
}

gather() {
    cp -r "$repo/tests/bench/kvm" "$image" "$work"
    strip -o "$work/fpagent" "$fpagent"
    cc -O2 -Wall -Wextra -static -s -o "$work/work" "$work/kvm/work.c"
    if [ "${products[*]}" != fp ]; then
        install_peers
        cp -a "$peers" "$work/peers"
        write_peer_image
    fi
    printf 'cd "$(dirname "$0")" && exec python3 -m kvm.measure . %s\n' "$passes ${products[*]}" >"$work/run.sh"
}

measure() {
    local options=()
    if has_kvm; then
        bash "$work/run.sh"
    else
        [ "$clock" = real ] || options=(-icount 'shift=0,sleep=on')
        "$repo/deploy/test-hosts.sh" run trixie "$work" $((passes * 3600)) "${options[@]}"
    fi
}

[ "$(id -u)" = 0 ] || die "run this script as root: it reads KVM's counters and trace events"
# By the real clock, smolvm cannot boot in an emulated host: it gives up after 30 s.
if has_kvm; then clock=${FP_CLOCK:-real}; else clock=${FP_CLOCK:-instructions}; fi
case $clock in
    real) clock_text='real time' ;;
    instructions)
        ! has_kvm || die "only an emulated host can count instructions (FP_CLOCK)"
        clock_text='a second is 10^9 instructions of the emulated host; page faults and VM exits count too little'
        ;;
    *) die "FP_CLOCK must be instructions or real" ;;
esac
if [ -z "${FPAGENT:-}" ]; then
    "$repo/deploy/deps.sh" --test
    hash -r
    "$repo/deploy/build-image.sh" tiny "$image"
fi
[ -s "$image/image.env" ] || die "the guest image is missing; \`deploy/build-image.sh tiny $image\` builds it"
find_fpagent "${FP_PROFILE:-dist}"

# /tmp may be in memory. Guests run as other users, and must be able to reach their files.
work=$(mktemp -d /var/tmp/fpb.XXXXXX)
chmod 711 "$work"
trap 'rm -rf "$work"' EXIT
trap 'exit 130' INT TERM
gather
mkdir -p "$out"
rm -f "$out"/kvm.{json,md}

say "measuring"
status=0
measure 2>&1 | tee "$out/kvm.log" >&2 || status=$?
PYTHONPATH=$repo/tests/bench python3 -B -m kvm.report "$out/kvm.log" --json "$out/kvm.json" \
    --condition clock "$clock_text" --condition peers "${peer_packages[*]/==/ }" >"$out/kvm.md"
cat "$out/kvm.md"
say "wrote kvm.md, kvm.json and kvm.log in $out"
[ "$status" = 0 ] || die "not all passes have finished: see $out/kvm.log"

if [ "$passes" -gt 1 ] && [ ${#products[@]} = 3 ]; then
    sed -i -e '/^<!-- bench.sh kvm /,/^<!-- end /{/^<!--/!d}' -e "/^<!-- bench.sh kvm /r $out/kvm.md" \
        "$repo/docs/benchmarks.md"
    say "wrote the tables in docs/benchmarks.md"
fi
