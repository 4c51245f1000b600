#!/bin/sh
# The work of the busy guest: writes chunks of random bytes to a file in memory. Runs in any image with a POSIX shell.
set -e
step=$1 chunks=$2 chunk_mib=$3
folder=/dev/fpbench

# Each pass over the file takes another part of the seed than the pass before, so that all pages change.
write_chunk() { # NUMBER
    dd if=$folder/seed skip=$(($1 / chunks % 2)) of=$folder/data seek=$(($1 % chunks * chunk_mib)) \
        bs=1M count="$chunk_mib" conv=notrunc status=none
}

written=0
case $step in
    prepare)
        mkdir $folder
        mount -t tmpfs -o size=100% fpbench $folder
        dd if=/dev/urandom of=$folder/seed bs=1M count=$((chunk_mib + 1)) status=none
        ;;
    fill)
        while [ $written -lt "$chunks" ]; do
            write_chunk $written
            written=$((written + 1))
        done
        ;;
    overwrite)
        until [ -e $folder/stop ]; do
            write_chunk $((chunks + written))
            written=$((written + 1))
            sleep 0.1
        done
        echo $written
        ;;
    stop) : >$folder/stop ;;
esac
