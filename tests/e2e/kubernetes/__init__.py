"""System tests of the Kubernetes controller. See README.md."""
