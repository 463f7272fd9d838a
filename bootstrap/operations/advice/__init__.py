"""Diagnoses a cluster and builds a single repair plan, without changing anything."""
