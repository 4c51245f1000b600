#!/bin/sh
# Writes the standard input to the file $1 in a guest. If that fails or is cancelled, the old file stays.
# The MCP server and both packages run this text with `sh -c`, so it works with any guest agent.
case $1 in /*) path=$1 ;; *) path=./$1 ;; esac

# A device or a pipe has no content to keep.
if [ -e "$path" ] && [ ! -f "$path" ]; then
    cat >"$path"
    exit
fi

is_on_volume() { [ "$(stat -fc %t "$1" 2>/dev/null)" = 65735546 ]; }

# A volume may report a failed write only when the file is synced.
store() {
    if is_on_volume "${path%/*}/"; then
        log=$(dd bs=64k conv=fsync 2>&1 >&3) || { printf '%s\n' "$log" | grep -v records >&2; false; }
    else
        cat >&3
    fi
}

# Gives the input a name only when it is complete. Runs its arguments on the partial file first. A volume refuses to rename
# a file with this suffix over one that is open. The function then returns, and the input can be read again.
rename_into_place() {
    part=$(mktemp -u "${path%/*}/.XXXXXX").fpswap.fpcp-part || exit
    trap 'rm -f "$part"; exit 1' HUP INT TERM
    if : >"$part" && "$@" "$part" && store 3>"$part"; then
        mv -f "$part" "$path" 2>/dev/null && exit
        exec <"$part" && rm "$part" && return
    fi
    rm -f "$part"
    exit 1
}
take_owner_and_mode() { chown "$(stat -c %u:%g "$path")" "$1" && chmod "$(stat -c %a "$path")" "$1"; }

[ -e "$path" ] || [ -L "$path" ] || rename_into_place true

# A volume outlives this guest, which may end in the middle of a copy. Its files have no other attributes to lose.
if is_on_volume "$path" && real=$(readlink -f "$path") && [ -w "$real" ] && [ -w "${real%/*}/" ]; then
    case $(id -u):$(stat -c %h:%u:%g "$real") in
        0:1:* | "$(id -u):1:$(id -u):$(id -g)") path=$real && rename_into_place take_owner_and_mode ;;
    esac
fi

# Any other file is overwritten in place, which keeps its owner, mode, attributes, links and mounts. All of the input
# arrives in a nameless file first. A trial then shows that the disk has room for what the file grows by.
beside() { mktemp "${path%/*}/.XXXXXX" 2>/dev/null || mktemp; }
part=$(beside) && exec 3>"$part" 4<"$part" 5<"$part" && rm "$part" && store || exit
blocks=$(stat -Lc %b "$path" 2>/dev/null)
trial=$(beside) && { rm "$trial" && tail -c +$((${blocks:-0} * 512 + 1)) <&5 | store; } 3>"$trial" || exit

# A cancelled call signals the process group, which must not stop the copy halfway. A shutdown waits for a shell with a trap.
trap : HUP INT TERM
(trap '' HUP INT TERM; exec $(command -v setsid) cat >"$path") <&4
exit
