"""Changes the topology of a running cluster: its nodes, their roles and their slots."""
