"""A Kubernetes cluster without containers."""
