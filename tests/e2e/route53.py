"""moto's Route 53, behind a check that each request has the signature that AWS's own library computes."""

import boto3
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.credentials import Credentials
from flask import request
from moto.moto_server.werkzeug_app import create_backend_app
from werkzeug.serving import make_server

from .acme_servers import serving

ACCESS_KEY = {"access_key_id": "test-id", "secret_access_key": "test-secret"}


def check_signature():
    fields = dict(field.split("=") for field in request.headers["Authorization"].replace(",", "").split()[1:])
    headers = {name: request.headers[name] for name in fields["SignedHeaders"].split(";")}
    signed = AWSRequest(request.method, request.url, headers, request.get_data())
    signed.context["timestamp"] = request.headers["X-Amz-Date"]
    signer = SigV4Auth(Credentials(*ACCESS_KEY.values()), "route53", "us-east-1")
    expected = signer.signature(signer.string_to_sign(signed, signer.canonical_request(signed)), signed)
    return None if (fields["Credential"], fields["Signature"]) == (signer.scope(signed), expected) else ("", 403)


class Route53:
    def __init__(self, cleanup):
        app = create_backend_app("route53")
        app.before_request(check_signature)
        self.url = f"http://127.0.0.1:{cleanup.enter_context(serving(make_server('127.0.0.1', 0, app))).server_port}"
        keys = {f"aws_{name}": value for name, value in ACCESS_KEY.items()}
        self.client = boto3.client("route53", "us-east-1", endpoint_url=self.url, config=Config(proxies={}), **keys)

    def create_zone(self, name, is_private=False):
        keys = {"HostedZoneConfig": {"PrivateZone": True}, "VPC": {"VPCRegion": "us-east-1", "VPCId": "vpc-1"}} if is_private else {}
        return self.client.create_hosted_zone(Name=name, CallerReference=str(is_private), **keys)["HostedZone"]["Id"]

    def put_txt(self, zone, name, value):
        records = {"Name": name, "Type": "TXT", "TTL": 300, "ResourceRecords": [{"Value": value}]}
        self.client.change_resource_record_sets(
            HostedZoneId=zone, ChangeBatch={"Changes": [{"Action": "CREATE", "ResourceRecordSet": records}]}
        )

    def txt_values(self, zone):
        sets = self.client.list_resource_record_sets(HostedZoneId=zone)["ResourceRecordSets"]
        return [record["Value"] for one in sets if one["Type"] == "TXT" for record in one["ResourceRecords"]]
