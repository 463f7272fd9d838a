"""A shop that keeps its stock in a Valkey cluster."""
