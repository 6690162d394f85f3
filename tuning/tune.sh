#!/usr/bin/env bash
# Runs `highwater tune` with the program that is installed or built in this checkout, and builds it if there is none.
checkout=$(dirname "$0")/..
for program in highwater "${CARGO_TARGET_DIR:-$checkout/target}"/{release,debug}/highwater; do
    if "$program" tune --help 2> /dev/null | grep -q 'tune check'; then
        exec "$program" tune "$@"
    fi
done
echo "there is no highwater with the command tune on the PATH or in this checkout; building it with cargo" >&2
exec cargo run --release --manifest-path "$checkout/Cargo.toml" -p highwater -- tune "$@"
