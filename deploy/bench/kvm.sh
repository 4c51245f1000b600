#!/usr/bin/env bash
# Implements `deploy/bench.sh kvm`. For each pass, gathers a product and its image in a folder, and runs tests/bench/kvm
# with it on a host with KVM. OUT_DIR/kvm keeps these files of each pass:
#
#   PRODUCT-N.json          its figures
#   PRODUCT-N.log           its output
#   PRODUCT-N.TIME.failed   the output of an attempt that failed
#
# The product `old` is the fpagent FP_BESIDE.
#
# usage: FPAGENT=PROGRAM deploy/bench/kvm.sh OUT_DIR PASSES continue|again PRODUCT...
. "$(dirname "$0")/../lib.sh"

out=$1 passes=$2 mode=$3 products=("${@:4}")
results=$out/kvm
# Raise this number when a change of the scenario makes earlier passes incomparable.
scenario=3
peer_packages=(microsandbox==0.7.11 smolmachines==1.37.3)
peers=$repo/.local/peers
numpy_package=numpy==2.2.6
image=${FP_TEST_IMAGE:-$repo/.local/image/tiny}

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

# Writes the folder with Python and NumPy that all guests get.
write_python() {
    local packages=$repo/.local/$numpy_package
    [ -d "$packages" ] || PATH=$repo/.local/python/bin:$PATH pip install --quiet --disable-pip-version-check \
        --no-compile --target "$packages" "$numpy_package"
    PYTHONPATH=$repo/tests/bench:$packages python3 -B -S -m kvm.python_tree "$work/python"
}

# Writes the peers' container image, as `docker save` would. It has one layer, with busybox, `work` and Python.
write_peer_image() {
    local dir=$work/image root=$work/image/root name
    mkdir -p "$root"/{bin,dev,etc,proc,root,run,sys,tmp,w}
    cp "$work/work" "$(command -v busybox)" "$root/bin"
    mv "$work/python" "$root"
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

# Installs a peer. Discards a product's earlier passes if they have measured something else.
prepare() { # PRODUCT
    local version
    case $1 in
        fp | old) version=$(cat "${programs[$1]}" "$image/.stamp" | sha256sum) ;;
        *) install_peers; version=${peer_packages[*]} ;;
    esac
    if [ "$mode" = again ] || [ "$(cat "$results/$1.stamp" 2>/dev/null)" != "$version" ]; then
        rm -f "$results/$1"-*
    fi
    printf '%s\n' "$version" >"$results/$1.stamp"
}

gather() { # PRODUCT
    rm -rf "${work:?}"/*
    cp -r "$repo/tests/bench/kvm" "$work"
    cc -O2 -Wall -Wextra -static -s -o "$work/work" "$work/kvm/work.c"
    write_python
    if [ -v "programs[$1]" ]; then
        cp -r "$image" "$work/tiny"
        strip -o "$work/fpagent" "${programs[$1]}"
    else
        cp -a "$peers" "$work/peers"
        write_peer_image
    fi
}

# Measures a pass unless it has a result. Adds the log of a failed pass to `failures`.
measure() { # PRODUCT NUMBER
    local pass=$results/$1-$2
    if [ -s "$pass.json" ]; then
        say "keeping pass $2 of $1"
        return
    fi

    say "measuring pass $2 of $1"
    gather "$1"
    if "$repo/deploy/bench/under-kvm.sh" "$work" python3 -m kvm.measure . "$1" 2>&1 | tee "$pass.log" >&2; then
        sed -n 's/.*bench-record: //p' "$pass.log" >"$pass.json"
    else
        failures+=("$pass.$EPOCHSECONDS.failed")
        mv "$pass.log" "${failures[-1]}"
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
find_fpagent
declare -A programs=([fp]=$fpagent [old]=${FP_BESIDE:-})
[ -s "$image/image.env" ] || die "the guest image is missing; \`deploy/build-image.sh tiny $image\` builds it"

mkdir -p "$results"
setting="scenario $scenario, clock $clock"
[ -e "$results/setting" ] || printf '%s\n' "$setting" >"$results/setting"
[ "$(cat "$results/setting")" = "$setting" ] ||
    die "$results has passes with $(cat "$results/setting"), not $setting; delete it, or choose another --out"
for product in "${products[@]}"; do prepare "$product"; done

# /tmp may be in memory. Guests run as other users, and must be able to reach their files.
work=$(mktemp -d /var/tmp/fpb.XXXXXX)
chmod 711 "$work"
trap 'rm -rf "$work"' EXIT
trap 'exit 130' INT TERM

# The order changes, because a host may become slower or faster.
failures=()
for ((number = 1; number <= passes; number++)); do
    for product in "${products[@]}"; do measure "$product" $number; done
    products=("${products[@]:1}" "${products[0]}")
done

conditions=()
[ -z "${FP_BESIDE:-}" ] || conditions=(--condition earlier "$("$FP_BESIDE" --version | cut -d ' ' -f 1,2)")
PYTHONPATH=$repo/tests/bench python3 -B -m kvm.report "$out" "${conditions[@]}" \
    --condition clock "$clock_text" --condition peers "${peer_packages[*]/==/ }"
[ ${#failures[@]} = 0 ] || die "not all passes have finished: see ${failures[*]}. Another run repeats only these"
