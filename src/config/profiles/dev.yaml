# Profile `dev`: a small node beside other work, on a laptop or in CI.
#
# One shard, nothing pinned, no spinning, little memory and disk. Durability stays as it is: an acknowledged record is
# on disk here too, so what works with this profile works with the others.
#
# On a disk of 128 MiB or less, the journal files shrink as the default ones do.
#
# Consumers begin at once: a group does not wait for further members.
#
# Use: `profile: dev` in the file, HIGHWATER_PROFILE=dev, or --set profile=dev.

cores:
  shard_count: 1
  pin: false
  spin_us: 0

storage:
  journal_file_bytes: 16MiB
  tail_bytes: 64MiB
  checkpoint_bytes: 64MiB
  journal_bytes_max: 512MiB

cluster:
  groups:
    first_rebalance_delay_ms: 0
