"""Diagnoses a cluster: gathers evidence and evaluates it with pure rules."""
