#!/usr/bin/env bash
# Runs a benchmark of tests/clients/bench with a local cluster of the program FPAGENT. Copies the agents' logs to OUT_DIR.
#
# usage: deploy/bench/cluster.sh OUT_DIR NODES PYTHON BENCHMARK [ARGUMENT...]
. "$(dirname "$0")/../lib.sh"

out=$1 nodes=$2 python=$3 benchmark=$4
work=$(mktemp -d /var/tmp/fpb.XXXXXX)

end_cluster() {
    local node
    for node in "$work"/node*; do cp "$node/agent.log" "$out/$benchmark-${node##*/}.log"; done
    find "$work" -maxdepth 1 -name "*.log" -exec cp -t "$out" {} +
    "$repo/deploy/local-cluster.sh" down --vms --dir "$work" && rm -rf "$work"
}
trap end_cluster EXIT
trap 'exit 130' INT TERM

"$repo/deploy/local-cluster.sh" up --dir "$work" --nodes "$nodes" --base-port 7841 --http
FPAGENT_ADDR=unix://$work/node1/agent.sock FP_DATA_DIR=$work/node1 FP_GATEWAYS=$(seq -f '127.0.0.1:%g' 7941 $((7940 + nodes))) \
    PYTHONPATH=$repo/tests/clients:$repo/tests/bench "$python" -Bu -m "bench.$benchmark" "${@:5}"
