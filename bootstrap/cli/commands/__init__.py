"""The commands. Related ones share a file; `COMMANDS` in `cli.app` says which."""
