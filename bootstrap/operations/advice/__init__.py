"""Diagnoses a cluster, and makes one plan of the repairs. Nothing is changed."""
