"""The comparison with Kafka that README.md and docs/benchmarks.md show."""
