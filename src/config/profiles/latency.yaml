# Profile `latency`: dedicated cores, small batches, answers as soon as possible.
#
# For a host whose cores belong to the node (isolated cores, governor `performance`; see `highwater tune check`). An idle
# shard then looks for work a while before it sleeps: waking a sleeping core costs about 50 us, finding the work at
# once 0.1 us. The price is that a lightly loaded shard shows as a busy core.
#
# Use: `profile: latency` in the file, HIGHWATER_PROFILE=latency, or --set profile=latency.

cores:
  spin_us: 200

storage:
  # Changing files is a hiccup; larger ones make it rarer.
  journal_file_bytes: 256MiB
  # So are checkpoints: they write while producers do.
  checkpoint_bytes: 1GiB
  journal_bytes_max: 8GiB
  # Consumers that keep up never touch the disk.
  tail_bytes: 1GiB
  # Only for topics with `durability: replicated`: little to flush each time, so no flush takes long.
  flush_interval_ms: 10
