"""Provides one `HealthChecker` per topology, which polls the nodes and evaluates their replies."""
