# Profile `throughput`: large batches, many bytes in flight, no core busy without work.
#
# For pipelines that batch hundreds of kilobytes and accept some milliseconds. Memory is traded for fewer, larger
# writes and for readers that may fall further behind before they are slowed down.
#
# Use: `profile: throughput` in the file, HIGHWATER_PROFILE=throughput, or --set profile=throughput.

cluster:
  topic_defaults:
    batch_bytes_max: 32MiB

cores:
  # Under steady load a shard seldom sleeps, and when it does, the time is better given to others.
  spin_us: 0

storage:
  journal_file_bytes: 512MiB
  checkpoint_bytes: 2GiB
  journal_bytes_max: 16GiB
  tail_bytes: 2GiB
  # `durability: replicated` takes a burst at the speed of memory. If all replicas crash at once, up to this much is lost.
  burst_bytes: 2GiB
  flush_interval_ms: 200

kafka:
  unsent_bytes_max: 64MiB
