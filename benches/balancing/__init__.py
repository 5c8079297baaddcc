"""The scenarios of benches/balance.py, with their services, clients and proxies."""
