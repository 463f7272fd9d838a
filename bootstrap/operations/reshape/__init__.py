"""Changes the shape of a running cluster: its nodes, their roles and their slots."""
