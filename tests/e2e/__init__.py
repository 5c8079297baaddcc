"""System tests that run the gogate binary against real clients."""
