"""The handlers of the admin calls, with one module for each subject.

`handler` says how to write one, and `table.Calls` calls them. None of them needs gRPC.
"""
