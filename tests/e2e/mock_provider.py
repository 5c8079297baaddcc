"""Runs oidc-provider-mock with short-lived tokens. Its own option for their lifetime does not apply to refreshes."""

from authlib.oauth2.rfc6750 import BearerTokenGenerator
from oidc_provider_mock.__main__ import run

if __name__ == "__main__":
    BearerTokenGenerator.DEFAULT_EXPIRES_IN = 2
    run()
