#!/usr/bin/env bash
# Runs `highwater tune apply`: changes the kernel settings that check-host.sh advises, until the next reboot.
#
#   tuning/set-host.sh [--apply] [--data-dir DIR]
#
# Without --apply it only prints what it would do. With it (as root) it prints how to undo each change.
# Exit status: 0 done, 1 a change failed, 2 wrong usage.
set -u

apply=no
data_dir=./highwater-data
while [ $# -gt 0 ]; do
    case $1 in
        --apply) apply=yes ;;
        --dry-run) apply=no ;;
        --data-dir)
            [ $# -ge 2 ] || { echo "set-host.sh: --data-dir needs a folder" >&2; exit 2; }
            data_dir=$2
            shift
            ;;
        -h | --help)
            sed -n '2,/^set -u/{/^set -u/d;s/^# \{0,1\}//;p}' "$0"
            exit 0
            ;;
        *)
            echo "set-host.sh: unknown argument $1 (--apply, --dry-run, --data-dir DIR)" >&2
            exit 2
            ;;
    esac
    shift
done
if [ "$apply" = yes ] && [ "$(id -u)" -ne 0 ]; then
    echo "set-host.sh: --apply needs root" >&2
    exit 2
fi

options=()
[ "$apply" = yes ] || options=(--dry-run)
exec "$(dirname "$0")/tune.sh" apply "${options[@]}" -- "$data_dir"
