#!/bin/sh
# Checks that the simulator finds each planted bug, and finds nothing while no bug is switched on.
#
# Each patch plants one bug behind the switch `planted!("NAME")`, which switch.rs defines. This script applies the patches
# to a copy of the last commit and builds the simulator once. It runs 100 seeds of each world without a bug. Then it runs
# each bug alone, with the bug's name in the environment variable PLANTED.
#
# The first line of a patch begins with what is expected of the bug, in one or more of these sentences:
#
#   world: WORLD.              the world finds it. A patch without any such sentence is for the log.
#   survived: WORLD.           the world finds nothing, because another safeguard holds
#   world with PATCH: WORLD.   the world finds it when the bug of the other patch is on too
#
# The log, the Raft group, `aimed` and `survivors` get 1,000 seeds, transactions, forgetting, handles and mirror get 500, balancing gets
# 200, and every other world gets 2,000. `survivors` is `aimed` with --allow-loss.
#
# The world `rules` is for bugs that random runs seldom reach: the directed tests of a cluster of shards have to find them.
# The worlds `services`, `queues` and `bucket` are those seeds of the scenario `mixed` that have drawn this feature, and
# `cluster` is the scenario `plain`. Every other world is the simulator's --node or --scenario of that name.
#
# A patch that no longer applies or builds is a failure, too. Each patch must apply alone, and also after the patches that
# precede it in the alphabet.
#
# Usage: tests/planted/run.sh [--world WORLD | NAME...]   (names of patches without .patch; default: all)
#        tests/planted/run.sh --apply                     only checks that all patches apply to the last commit
#
# PLANTED_PROFILE=dev builds as `cargo test` does. That is faster for a few bugs that early seeds find.
set -eu
unset PLANTED

root=$(git -C "$(dirname "$0")" rev-parse --show-toplevel)
if [ "${1:-}" = --apply ]; then
    indexes=$(mktemp -d)
    trap 'rm -rf "$indexes"' EXIT
    export LC_ALL=C
    failed=0
    GIT_INDEX_FILE=$indexes/alone git -C "$root" read-tree HEAD
    cp "$indexes/alone" "$indexes/all"
    for patch in "$root"/tests/planted/*.patch; do
        if ! GIT_INDEX_FILE=$indexes/alone git -C "$root" apply --cached -C1 --recount --quiet --check "$patch" ||
            ! GIT_INDEX_FILE=$indexes/all git -C "$root" apply --cached -C1 --recount --quiet "$patch"; then
            echo "STALE  $(basename "$patch" .patch): it does not apply any more"
            failed=1
        fi
    done
    exit $failed
fi

built="${PLANTED_TARGET_DIR:-$root/target/planted}"
source="$built/source"
forget() {
    git -C "$root" worktree remove --force "$source" >/dev/null 2>&1 || rm -rf "$source"
    git -C "$root" worktree prune
}
trap forget EXIT
trap 'exit 1' INT TERM
mkdir -p "$built"
forget
git -C "$root" worktree add --quiet --detach "$source" HEAD
export CARGO_TARGET_DIR="$built"
profile=${PLANTED_PROFILE:-release}
simulator=$built/$(echo "$profile" | sed 's/^dev$/debug/')/highwater-sim

# Runs the world $1 with the bugs $2, or briefly without a bug if there is no $2. The simulator's output goes to `$said`.
simulate() {
    if [ "$1" = rules ]; then
        said=$(cd "$source" && env ${2:+"PLANTED=$2"} cargo test --quiet -p highwater-shards --lib shard::tests:: 2>&1)
        return
    fi
    option=--scenario selected=$1 count=2000 loss='' with=''
    case $1 in
        log | raft) option=--node count=1000 ;;
        sim | kafka | control) option=--node ;;
        cluster) selected=plain ;;
        transactions | forgetting | handles | mirror) count=500 ;;
        aimed) count=1000 ;;
        balancing) count=200 ;;
        survivors) selected=aimed count=1000 loss=--allow-loss ;;
        services | queues | bucket) selected=mixed with=$1 ;;
    esac
    [ $# -gt 1 ] || count=100
    said=$(env ${2:+"PLANTED=$2"} "$simulator" "$option" "$selected" ${loss:+"$loss"} ${with:+--with "$with"} \
        --count "$count" 2>&1)
}

# Prints the simulator's judgement in `$said`, if there is one. A line that names the seed is preferred.
judgement() {
    printf '%s\n' "$said" | grep -m1 -E '^FAILED|a seed panicked' || printf '%s\n' "$said" | grep -m1 panicked || true
}

# Prints what the patch $1 expects, as words of the form `found:WORLD:BUGS` or `survived:WORLD:BUGS`.
expectations() {
    listed=$(head -n 1 "$root/tests/planted/$1.patch" | tr . '\n' | sed -n \
        -e "s/^ *world: \([a-z]*\)\$/found:\1:$1/p" \
        -e "s/^ *survived: \([a-z]*\)\$/survived:\1:$1/p" \
        -e "s/^ *world with \([a-z0-9_]*\): \([a-z]*\)\$/found:\2:$1,\1/p")
    echo "${listed:-found:log:$1}"
}

only=
if [ "${1:-}" = --world ]; then
    only=$2
    shift 2
fi
if [ $# -eq 0 ]; then
    for patch in "$root"/tests/planted/*.patch; do
        name=$(basename "$patch" .patch)
        if [ -z "$only" ] || expectations "$name" | grep -q ":$only:"; then
            set -- "$@" "$name"
        fi
    done
fi
[ $# -gt 0 ] || { echo "no bug of the world $only is planted" >&2; exit 1; }

expected=$(for name; do expectations "$name"; done | grep ":${only:-.*}:")

failed=0
applied=
for name in $(echo "$expected" | cut -d: -f3 | tr , '\n' | LC_ALL=C sort -u); do
    # `git apply` passes over the sentence that each patch begins with.
    if git -C "$source" apply -C1 --recount "$root/tests/planted/$name.patch"; then
        applied="$applied $name"
    else
        echo "STALE  $name: it does not apply any more"
        expected=$(echo "$expected" | grep -vE "[:,]$name(,|\$)" || true)
        failed=1
    fi
done
[ -n "$applied" ] || exit 1
cat "$root/tests/planted/switch.rs" >>"$source/shards/src/lib.rs"
if ! (cd "$source" && cargo build --quiet --profile "$profile" --workspace --bin highwater-sim); then
    echo "STALE  the source does not build with the planted bugs: the compiler's errors show where"
    exit 1
fi

for world in $(echo "$expected" | cut -d: -f2 | sort -u); do
    if ! simulate "$world"; then
        what=$(judgement)
        echo "FAILED without any planted bug, in the world $world: ${what:-$(printf '%s\n' "$said" | tail -n 1)}"
        exit 1
    fi
done

for expectation in $expected; do
    verdict=${expectation%%:*} name=${expectation##*:} world=$(echo "$expectation" | cut -d: -f2)
    began=$(date +%s)
    status=0
    simulate "$world" "$name" || status=$?
    what=$(judgement | cut -c1-160)
    if [ "$status" -eq 0 ] && [ "$verdict" = survived ]; then
        echo "held   $name in the world $world, for $(($(date +%s) - began)) s"
    elif [ "$status" -eq 0 ]; then
        echo "MISSED $name"
        failed=1
    elif [ -n "$what" ] && [ "$verdict" = survived ]; then
        echo "FAILED $name is not survived in the world $world: $what"
        failed=1
    elif [ -n "$what" ]; then
        echo "found  $name in $(($(date +%s) - began)) s: $what"
    else
        echo "BROKEN $name: the simulator ended with status $status: $(printf '%s\n' "$said" | tail -n 1)"
        failed=1
    fi
done
exit $failed
