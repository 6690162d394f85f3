"""The comparison with Kafka that docs/benchmarks.md shows."""
