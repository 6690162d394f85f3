#!/usr/bin/env bash
# Makes a virtual environment with the pinned packages, and makes it again when the pins change: venv.sh FOLDER
set -euo pipefail

here=$(dirname "$0")
venv=$1
if ! cmp -s "$here/requirements.txt" "$venv/requirements.txt"; then
  rm -rf "$venv"
  python3 -m venv "$venv"
  "$venv/bin/pip" install --quiet --disable-pip-version-check -r "$here/requirements.txt"
  cp "$here/requirements.txt" "$venv/requirements.txt"
fi
# The scripts import each other by their folders, as in `from harness.nodes import Node`.
for packages in "$venv"/lib/python*/site-packages; do
  grep -sqxF "$(realpath "$here")" "$packages/live-clients.pth" || realpath "$here" > "$packages/live-clients.pth"
done
