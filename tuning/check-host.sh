#!/usr/bin/env bash
# Runs `highwater tune check`: what would help or hinder a node on this host. Changes nothing.
#
#   tuning/check-host.sh [DATA_DIR]
exec "$(dirname "$0")/tune.sh" check -- "${1:-./highwater-data}"
