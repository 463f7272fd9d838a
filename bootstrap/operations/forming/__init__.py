"""Plans a cluster, and forms it on servers that run."""
