"""`python -m tests.support.kubernetes.dns ADDRESS FOLDER`: the node's DNS for Services and their pods. It forwards nothing.

It keeps every answer for 30 s, as CoreDNS usually does, so a replaced pod's name leads to its old address for a while.
"""

import json
import socket
import struct
import sys
import time
from contextlib import closing
from http.client import HTTPSConnection

from statestore.runtime.tls import client_context

_KEPT_S = 30
_ADDRESS_RECORD, _FOUND, _UNKNOWN_NAME = 1, 0x8580, 0x8583
_HEADER_BYTES = 12


def addresses_of(name, get):
    """The addresses of `SERVICE.NAMESPACE.svc.cluster.local`, or of a pod below that name."""
    labels = name.removesuffix(".svc.cluster.local").split(".")
    if not name.endswith(".svc.cluster.local") or len(labels) not in (2, 3):
        return []
    *pod, service, namespace = labels
    if not pod:
        address = get(f"api/v1/namespaces/{namespace}/services/{service}").get("spec", {}).get("clusterIP", "None")
        if address != "None":
            return [address]
    query = f"labelSelector=kubernetes.io/service-name={service}"
    slices = get(f"apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices?{query}").get("items", ())
    ends = [end for each in slices for end in each.get("endpoints") or () if end["conditions"].get("ready", True)]
    return [address for end in ends if not pod or end.get("hostname") == pod[0] for address in end["addresses"]]


def question_of(query):
    """The name and the record type that a query asks for, and where its question ends."""
    labels, at = [], _HEADER_BYTES
    while length := query[at]:
        labels.append(query[at + 1 : at + 1 + length].decode(errors="replace").lower())
        at += 1 + length
    return ".".join(labels), int.from_bytes(query[at + 1 : at + 3]), at + 5


def serve(address, folder):
    context = client_context(f"{folder}/ca.crt")
    context.load_cert_chain(f"{folder}/admin.crt", f"{folder}/admin.key")

    def get(path):
        with closing(HTTPSConnection(address, 6443, timeout=60, context=context)) as connection:
            connection.request("GET", f"/{path}")
            return json.load(connection.getresponse())

    server, kept = socket.socket(socket.AF_INET, socket.SOCK_DGRAM), {}
    server.bind((address, 53))
    while True:
        query, sender = server.recvfrom(4096)
        name, kind, end = question_of(query)
        if name not in kept or kept[name][0] <= time.monotonic():
            kept[name] = time.monotonic() + _KEPT_S, addresses_of(name, get)
        until, found = kept[name]
        # The name is a pointer to that in the question.
        head = struct.pack(
            ">HHHIH", 0xC000 + _HEADER_BYTES, _ADDRESS_RECORD, 1, max(0, int(until - time.monotonic())), 4
        )
        records = [head + socket.inet_aton(each) for each in found if kind == _ADDRESS_RECORD]
        header = query[:2] + struct.pack(">5H", _FOUND if found else _UNKNOWN_NAME, 1, len(records), 0, 0)
        server.sendto(header + query[_HEADER_BYTES:end] + b"".join(records), sender)


if __name__ == "__main__":
    serve(*sys.argv[1:])
