"""The commands. Related ones share a file; `VERBS` in `cli.app` says which."""
