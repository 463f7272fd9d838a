"""Has one `HealthChecker` for each way in which servers work together. It asks nodes, and judges their answers."""
