"""The handlers of the admin calls, with one module for each subject."""
