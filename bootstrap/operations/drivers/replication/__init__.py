"""The driver for the modes `standalone` and `sentinel`: one primary with its replicas and Sentinels.

Every module maintains two invariants:

1. This tool changes a role only while no Sentinel is running, and records the new primary first. It therefore never
   races with an election, and the record on disk is correct even if the command is killed.
2. Every server except the recorded primary starts as a replica, so it never accepts a write or wipes another server.
"""
