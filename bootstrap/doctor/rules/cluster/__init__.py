"""The rules that only apply in cluster mode."""
