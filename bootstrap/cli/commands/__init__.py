"""The subcommands. Related ones share a module; `COMMANDS` in `cli.app` maps each name to its module."""
