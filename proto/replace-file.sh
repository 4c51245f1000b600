#!/bin/sh
# Writes the standard input to the file $1 in a guest. If that fails or is cancelled, the old file stays.
# The MCP server and both packages run this text with `sh -c`, so it works with any guest agent.
case $1 in /*) path=$1 ;; *) path=./$1 ;; esac

# A device or a pipe has no content to keep.
if [ -e "$path" ] && [ ! -f "$path" ]; then
    cat >"$path"
    exit
fi

# A volume may report a failed write only when the file is synced.
store() {
    case $(stat -fc %t "${path%/*}/" 2>/dev/null) in
        65735546) log=$(dd bs=64k conv=fsync 2>&1 >&3) || { printf '%s\n' "$log" | grep -v records >&2; false; } ;;
        *) cat >&3 ;;
    esac
}

# A new file gets its name when it is complete.
if [ ! -e "$path" ] && [ ! -L "$path" ]; then
    part=$(mktemp -u "${path%/*}/.XXXXXX").fpcp-part || exit
    trap 'rm -f "$part"; exit 1' HUP INT TERM
    store 3>"$part" && mv -f "$part" "$path" && exit
    rm -f "$part"
    exit 1
fi

# An existing file is overwritten in place, which keeps its owner, mode, attributes, links and mounts. All of the input
# arrives in a nameless file first. A trial then shows that the disk has room for what the file grows by.
beside() { mktemp "${path%/*}/.XXXXXX" 2>/dev/null || mktemp; }
part=$(beside) && exec 3>"$part" 4<"$part" 5<"$part" && rm "$part" && store || exit
blocks=$(stat -Lc %b "$path" 2>/dev/null)
trial=$(beside) && { rm "$trial" && tail -c +$((${blocks:-0} * 512 + 1)) <&5 | store; } 3>"$trial" || exit

# A cancelled call signals the process group, which must not stop the copy halfway.
trap '' HUP INT TERM
$(command -v setsid) cat <&4 >"$path"
exit
