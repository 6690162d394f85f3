#!/usr/bin/env python3
"""Damages the files of nodes, or lets a replica miss a part of its log, and checks that no client comes to harm:
tests/live/clients/repair/damage.py BINARY [CASE...]

The clusters have three nodes of two or three shards, `fsync` and min.insync.replicas=2. Every replica leads in turn and is
read. A CASE is a name, its first parts or a pattern: `journal_cut`, `matrix/index`, 'matrix/*/older/*'. Without one, all
run but these:

  matrix  each kind of file is flipped, cut, removed and replaced by an older copy, on a running node and after a kill of all
  large   what the repair of one batch in a partition of 1 GB fetches and writes; needs 4 GB of disk
"""

from harness.case_runner import main, named
from harness.fleet import ADOPTING, NO_CHECKPOINT, SMALL
from repair import absence_cases as absence
from repair import damage_cases as files
from repair import damage_matrix
from repair.spoil import KINDS

SCRUBBED = {"storage.scrub_interval_ms": 2000}
# The defaults, in place of those of the profile `dev`.
LARGE = {"settings": {"storage.journal_file_bytes": "64MiB", "storage.tail_bytes": "256MiB", "storage.checkpoint_bytes": "512MiB",
                      "storage.journal_bytes_max": "2GiB"}}

# The cases of a line share a cluster with these arguments, until one of them fails.
DEFAULT = [
    # In a new cluster no checkpoint is due, which would take the records into segments and the effect from the damage.
    *(({}, named(case)) for case in (files.journal_cut, files.journal_zeroed, files.journal_flipped, files.journal_gone)),
    ({}, named(absence.move_overtaken_by_delete_records, absence.move_overtaken_by_retention, absence.stale_replica_moved_back)),
    ({}, named(files.segment_flipped, files.segment_cut, files.segment_gone, files.internal_topics_flipped)),
    ({}, named(absence.producer_outlives_its_records, absence.tombstone_waits_for_absent_replica, absence.repeated_delete_records_waits)),
    ({}, named(files.journals_of_all_flipped, files.segments_of_all_flipped, files.only_replica_flipped)),
    ({}, named(files.first_segment_gone, files.first_compacted_segment_gone)),
    ({"settings": SMALL | SCRUBBED}, named(files.scrubber_finds_what_nobody_reads)),
    ({"count": 1}, named(files.standalone_flipped, files.segment_flipped_and_checkpoint_gone)),
    ({"count": 1, "settings": SMALL | NO_CHECKPOINT}, named(files.torn_segment_before_first_checkpoint)),
    ({"count": 1, "settings": SMALL | NO_CHECKPOINT}, named(files.journal_ends_with_a_full_file)),
]
BY_NAME = [
    *(({"settings": (ADOPTING if "adopted" in kind else SMALL) | SCRUBBED}, damage_matrix.cells(kind)) for kind in KINDS),
    (LARGE, {"large/adopted": damage_matrix.large}),
    (LARGE | {"launcher": ["env", "HIGHWATER_REFUSE=hard-links"]}, {"large/one-segment": damage_matrix.large}),
]


def prepare(fleet):
    # Any consumer would create it with 50 partitions, each of which is elected anew at every restart.
    fleet.create("__consumer_offsets", [list(fleet.nodes)], {"cleanup.policy": "compact"})


if __name__ == "__main__":
    main(__doc__, DEFAULT, BY_NAME, alone="large", prepare=prepare)
