import os

# These tests need the namespaces that the script `run` creates.
collect_ignore_glob = [] if "RIG_DIR" in os.environ else ["test_*.py"]
