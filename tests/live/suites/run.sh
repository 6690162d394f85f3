#!/usr/bin/env bash
# Runs the test suites of four Kafka clients against nodes of a binary. See README.md, or `run.sh --help`.
set -euo pipefail

here=$(cd "$(dirname "$0")" && pwd)
target=$(realpath -m "${CARGO_TARGET_DIR:-$here/../../../target}")
"$here/../clients/venv.sh" "$target/live-clients/venv"

export LIVE_SUITES=$target/live-suites PYTHONPATH=$here PYTHONDONTWRITEBYTECODE=1 PATH=$PATH:/usr/sbin:/sbin
# A user namespace gives the right to make a network namespace.
launcher=()
[ "$(id -u)" -eq 0 ] || launcher=(unshare --map-root-user)
exec "${launcher[@]}" "$target/live-clients/venv/bin/python" -u "$here/main.py" "$@"
