"""Copies cluster.toml and the files that it names to all nodes, for `smtpmesh apply`.

The command starts a receiver for each node, through ssh or as a local process, and takes all of them through each step
before the next one begins. The running nodes are only asked to reload, so no node can write to another.

    open       The receiver locks its folder, and reports its files and their version.
    stage      It writes the new files under other names, and checks the configuration with them.
    commit     It renames the files, and has its node reload. The operator's own node comes last.
    restore    Only if a running node has refused the reload: it puts the old files back, and reloads again.
"""
